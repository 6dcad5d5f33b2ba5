"""Tests of `background` and `move_on_when`."""

import anyio
import pytest

from fogactors.core.scopes import background, move_on_when

pytestmark = pytest.mark.asyncio


async def test_error_in_block_preserves_type_and_context():
    error = ValueError()
    error.__context__ = context = KeyError()
    with pytest.raises(ValueError, check=lambda raised: raised.__context__ is context):
        async with background(anyio.sleep_forever):
            raise error


async def test_background_failure_cancels_the_block():
    async def fail() -> None:
        raise KeyError

    with pytest.raises(KeyError), anyio.fail_after(5):
        async with background(fail):
            await anyio.sleep_forever()


async def test_move_on_when_cancels_block_once_awaited_event_occurs():
    stop = anyio.Event()
    with anyio.fail_after(5):
        async with move_on_when(stop.wait):
            stop.set()
            await anyio.sleep_forever()
