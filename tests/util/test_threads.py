"""Tests for blocking calls that may hang."""

import threading

import anyio
import anyio.from_thread
import anyio.to_thread
import pytest

from fogactors.util.threads import run_abandonable

pytestmark = pytest.mark.asyncio


async def test_abandoned_call_does_not_block_other_calls():
    anyio.to_thread.current_default_thread_limiter().total_tokens = 1
    may_finish = threading.Event()

    def hang(scope: anyio.CancelScope) -> None:
        anyio.from_thread.run_sync(scope.cancel)
        may_finish.wait(60)

    try:
        with anyio.CancelScope() as scope:
            await run_abandonable(hang, scope)
        with anyio.fail_after(10):
            assert await anyio.to_thread.run_sync(sum, [1, 2]) == 3
    finally:
        may_finish.set()
