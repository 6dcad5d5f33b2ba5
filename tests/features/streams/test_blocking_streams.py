"""Tests for synchronous generator tasks, and for reading streams in synchronous code."""

import pytest

from fogactors import TaskFailed
from tests.features.steps.test_waits import waits_for
from tests.features.streams.streaming_tasks import REVIEW, TOTAL, WITH_RESULT, shop
from tests.features.streams.test_streams import RESTART, take, values
from tests.support.errors import raises

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.parametrize("mode", ["thread", pytest.param("process", marks=pytest.mark.system)]),
]


async def test_synchronous_generator_streams_across_a_wait(mode):
    async with shop.testing(skip_delays=False):
        handle = await REVIEW[mode].submit()
        await waits_for(handle, "verdict")
        stream = handle.stream(timeout=10)
        assert await take(stream, 1) == ["draft"]
        await handle.signal("verdict", "approved")
        assert await values(stream) == [RESTART, "draft", "approved"]


async def test_return_value_of_a_generator_is_not_dropped_silently(mode):
    async with shop.testing():
        with raises(TaskFailed, "yield"):
            await values((await WITH_RESULT[mode].submit()).stream(timeout=10))


async def test_synchronous_task_reads_a_stream(mode):
    async with shop.testing():
        handle = await TOTAL[mode].submit(600)
        assert await handle.result(timeout=20) == sum(range(600))
