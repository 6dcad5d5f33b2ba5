"""Test a task queue on a dedicated broker that is restarted and killed."""

from __future__ import annotations

from typing import Any

import anyio
import pytest

from fogactors import Handle, QueueTask, TaskQueue
from fogactors.core import Events
from fogactors.errors import BusUnavailable
from fogactors.tasks.events import TaskStarted
from fogactors.testing import EventRecorder
from tests.services.releases import version_here
from tests.support.own import Own

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

BACK_S = 30.0


@pytest.fixture(scope="module")
def own():
    with Own.open(version_here()) as own:
        yield own


@pytest.mark.parametrize("kill", [pytest.param(False, marks=pytest.mark.slow), True])
async def test_submitted_tasks_survive_broker_restart(own: Own, kill: bool):
    url, store, events = own.services.amqp_url, own.services.redis_url, Events()
    recorder, restarted, runs = EventRecorder(events), anyio.Event(), list[int]()
    async with (
        TaskQueue(url, "restart.tasks", store=store, events=events) as worker,
        TaskQueue(url, "restart.tasks", store=store) as queue,
    ):

        @worker.handler("t")
        async def handle(task: QueueTask[int]) -> int:
            runs.append(task.data)
            await restarted.wait()
            return task.data

        await worker.start(concurrency=2)
        handles: list[Handle[Any]] = [await queue.submit("t", number, number % 11) for number in range(20)]
        handles.append(await queue.submit("t", 20, delay=4))
        await recorder.wait_for(TaskStarted, count=2, timeout=BACK_S)
        async with anyio.create_task_group() as tasks:

            async def submit() -> None:
                """Submit during the outage. Each call returns or fails promptly, and its key makes retries safe."""
                for number in range(21, 24):
                    while len(handles) == number:
                        try:
                            handles.append(await queue.submit("t", number, idempotency_key=f"n-{number}-{kill}"))
                        except BusUnavailable:
                            await anyio.sleep(0.2)

            tasks.start_soon(submit)
            await own.restart_broker(kill=kill)
            restarted.set()
        assert [await each.result(timeout=BACK_S) for each in handles] == list(range(24))
        assert sorted(set(runs)) == list(range(24))
        assert [runs.count(number) for number in runs[:2]] == [1, 1]  # These two were running during the restart.
        assert await queue.size() == 0
