"""Test tasks that use too much memory, on a real broker and store."""

from __future__ import annotations

import math
from pathlib import Path

import anyio
import psutil
import pytest

from fogactors.errors import TaskFailed, WorkerLost
from tests.support.errors import Mentions, raises
from tests.support.fog import parked, submitting
from tests.support.polling import eventually
from tests.tasks.process import memory_tasks as tasks

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

DELIVERIES = 4
ON_TIME_S = 5.0
"""Timeout for a short task that runs alongside a failing one. It is reached only if the short task is blocked."""


@pytest.fixture
def fog(fog, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    fog.module = tasks.__name__
    return fog


# -- 5: a task that kills its process


async def test_repeatedly_killed_task_fails_as_worker_lost_while_others_run(fog, tmp_path):
    note = tmp_path / "note"
    await fog.role("dlq-reaper")
    executor = await fog.executor()
    async with submitting(fog.services) as submitter, parked(fog.services) as letter:
        handle = await submitter.submit(tasks.die, note)
        others = 0

        async def flow() -> None:
            nonlocal others
            while True:
                assert await (await submitter.submit(tasks.nap, 0.01)).result(ON_TIME_S) == 0.01
                others += 1

        async with anyio.create_task_group() as group:
            group.start_soon(flow)
            with pytest.raises(WorkerLost):
                await handle.result(30)
            group.cancel_scope.cancel()
        found = await letter(handle.id)
        assert (found.reason, found.name, found.origin) == ("worker_lost", tasks.die.name, "tasks.normal")
        assert await (await submitter.submit(tasks.nap, 0)).result(ON_TIME_S) == 0
    pids = note.read_text().split()
    assert len(set(pids)) == len(pids) == DELIVERIES
    assert others >= DELIVERIES
    crashes = executor.logged("WorkerCrashed")
    assert [line["message_id"] for line in crashes] == [handle.id] * DELIVERIES
    assert all(line["error"] == Mentions("SIGKILL") for line in crashes)
    assert not executor.logged("ActorExited")


# -- 15: a task that exceeds its memory limit


async def test_task_exceeding_memory_limit_is_killed_while_running(fog, tmp_path):
    note = tmp_path / "note"
    await fog.role("dlq-reaper")
    executor = await fog.executor("heavy")
    async with submitting(fog.services) as submitter, parked(fog.services) as letter:
        handle = await submitter.submit(tasks.greed, note)
        result = await handle.outcome(30)
        assert (result.state, result.error.type, result.attempts) == ("failed", "MemoryLimitExceeded", 1)
        assert result.error.message == Mentions(tasks.greed.name, 200)
        with raises(TaskFailed, type="MemoryLimitExceeded"):
            await handle.result(1)
        found = await letter(handle.id)
        assert (found.reason, found.origin) == ("memory_limit", "tasks.normal.heavy")
        pid, *_, allocated_mb = map(int, note.read_text().split())
        assert allocated_mb < tasks.GREED_MB / 2
        assert not psutil.pid_exists(pid)
        assert await (await submitter.submit(tasks.hold, 1, 0)).result(ON_TIME_S) == 1 << 20
    assert not executor.logged("WorkerCrashed")
    assert not executor.logged("ActorExited")


@pytest.mark.slow
async def test_heavy_tier_load_does_not_slow_light_tier(fog):
    """The heavy executor also receives light tasks, and must not hold them while it is full."""
    heavies, hold_s = 10, 1.0
    await fog.executor("light")
    await fog.executor("heavy")
    async with submitting(fog.services) as submitter:
        light = Light(submitter)
        async with anyio.create_task_group() as group:
            for _ in range(6):  # more than the light tier's four slots
                group.start_soon(light.keep_busy)
            await eventually(lambda: len(light.waits) >= 200, "200 light tasks")
            alone = p99(light.waits[50:])
            heavy = [await submitter.submit(tasks.hold, 128, hold_s) for _ in range(heavies)]
            light.waits.clear()
            for handle in heavy:
                assert await handle.result(30) == 128 << 20
            light.enough = True  # let queued tasks finish, so that delayed ones are measured too
        beside = p99(light.waits)
    assert beside < alone + hold_s / 2, f"p99 of the wait: {alone:.3f} s alone, {beside:.3f} s beside"


class Light:
    """A load of light tasks. `waits` holds the seconds from submit to start for each finished task."""

    def __init__(self, submitter) -> None:
        self._submitter = submitter
        self.waits: list[float] = []
        self.enough = False

    async def keep_busy(self) -> None:
        while not self.enough:
            result = await (await self._submitter.submit(tasks.nap, 0.05)).outcome(30)
            self.waits.append((result.started - result.created).total_seconds())


def p99(values: list[float]) -> float:
    return sorted(values)[math.ceil(0.99 * len(values)) - 1]
