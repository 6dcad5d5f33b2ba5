"""Connect to a Redis that is still loading its data after a restart."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from fogactors.errors import StoreUnavailable
from fogactors.wire.messages import TaskResult
from tests.store.answering import Answering
from tests.store.far import client

pytestmark = pytest.mark.asyncio

AT = datetime(2026, 1, 1, tzinfo=UTC)
AT_ANY_TIME = {b"HELLO", b"AUTH", b"CLIENT"}
"""Commands that Redis answers while it is loading."""


def loading(command: bytes) -> bytes:
    return b"" if command in AT_ANY_TIME else b"-LOADING Redis is loading the dataset in memory\r\n"


async def test_redis_is_unavailable_while_loading():
    async with Answering.open(loading) as redis, client(f"redis://u:p@127.0.0.1:{redis.port}/0") as store:
        for call in (
            store.open(5),
            store.holder("lease"),
            store.acquire("lease", "n1", 1),
            store.record(TaskResult(task_id="me-1", name="t", state="succeeded", finished=AT)),
        ):
            with pytest.raises(StoreUnavailable, match="is loading"):
                await call
