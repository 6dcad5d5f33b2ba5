"""The cost of waiting depends on the number of results, not on the number of waiters."""

import asyncio

import pytest

from fogactors.embedded.store.registry import local_store
from fogactors.store import Store
from fogactors.tasks.client import reader
from fogactors.util.timings import Timings
from fogactors.wire.ids import TaskIds
from fogactors.wire.messages import TaskResult
from tests.tasks.harness import fog

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

WAITERS = 300


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(reader, "POLL_SIZE", 10)
    monkeypatch.setattr(reader, "MAX_READS", 5)


def foreign_ids() -> list[str]:
    """Return task IDs that belong to another submitter."""
    ids = TaskIds()
    return [ids.new() for _ in range(WAITERS)]


async def record(system, ids: list[str]) -> None:
    results = [TaskResult(task_id=each, name="t", state="succeeded", finished=system.now()) for each in ids]
    await local_store(system.store).record_new(results)


async def test_stored_results_are_read_with_limited_concurrency(monkeypatch):
    read, active, peak = Store.result, set(), 0

    async def slow_read(self, task_id):
        nonlocal peak
        active.add(task_id)
        peak = max(peak, len(active))
        await asyncio.sleep(0.001)
        active.remove(task_id)
        return await read(self, task_id)

    monkeypatch.setattr(Store, "result", slow_read)
    async with fog(roles=()) as system:
        await record(system, ids := foreign_ids())
        await asyncio.gather(*(system.submitter.results.wait(each, 5) for each in ids))
    assert peak == 5


async def test_polls_stay_small_until_results_arrive_and_then_find_all_of_them(monkeypatch):
    finished, polled = Store.finished, []

    async def counting(self, task_ids):
        polled.extend(task_ids)
        return await finished(self, task_ids)

    monkeypatch.setattr(Store, "finished", counting)
    async with fog(Timings(), roles=()) as system:
        system.store.drop_notifications = True
        ids = foreign_ids()
        waits = asyncio.gather(*(system.submitter.results.wait(each, 8) for each in ids))
        await asyncio.sleep(5)
        assert 0 < len(polled) < WAITERS
        await record(system, ids)
        assert [each.task_id for each in await waits] == ids
