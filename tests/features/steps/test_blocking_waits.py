"""Tests for the waits of synchronous tasks."""

import pytest

from tests.features.steps import waiting_tasks
from tests.features.steps.test_waits import waits_for


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "task",
    [
        pytest.param(waiting_tasks.in_thread, id="thread"),
        pytest.param(waiting_tasks.in_process, id="process", marks=pytest.mark.system),
    ],
)
async def test_synchronous_task_is_suspended(task):
    async with waiting_tasks.shop.testing(skip_delays=False):
        handle = await task.submit(2)
        await waits_for(handle, "add")
        await handle.signal("add", 3)
        assert await handle.result(timeout=10) == (7, 1)
