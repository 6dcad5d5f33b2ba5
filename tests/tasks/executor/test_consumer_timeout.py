"""Tasks are not held longer than the broker's consumer timeout."""

import pytest

from fogactors.tasks.events import TaskRejected, TaskRequeued, TaskStarted
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.testing.kit import eventually
from fogactors.util.timings import Timings
from tests.support.errors import Mentions
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import fog, message, nothing_in_hand, publish


@pytest.mark.parametrize(("limit_s", "wait_s"), [(89_940.0, 30.0), (86_400.0, 3570.0)])
def test_longer_time_limit_shortens_maximum_wait_in_run_queue(limit_s, wait_s):
    assert ExecutorConfig(node="n", tier="light").max_wait_s(limit_s) == wait_s


@pytest.mark.asyncio
async def test_task_waiting_too_long_in_run_queue_is_requeued_and_runs_later(monkeypatch):
    monkeypatch.setattr(ExecutorConfig, "max_wait_s", lambda self, limit_s: 0.2 if limit_s == 7 else 60.0)
    async with fog(lookahead=4, timings=Timings(executor_tick_s=0.05)) as system:
        for name in "abcd":
            await system.submit(tasks.hold, name, "all")
        await eventually(lambda: sum(tasks.runs.values()) == 4, "no slot is free")
        impatient = await system.submit(tasks.note.options(time_limit=7), "impatient")
        patient = await system.submit(tasks.note, "patient")
        back = await system.recorder.wait_for(TaskRequeued, timeout=3)
        assert (back.task_id, back.attempt) == (impatient.id, 1)
        tasks.gate("all").set()
        assert await patient.result(5) == "patient"
        assert await impatient.result(5) == "impatient"
        assert {event.task_id for event in system.recorder.of(TaskRequeued)} == {impatient.id}
        assert [each.attempt for each in system.recorder.of(TaskStarted) if each.task_id == impatient.id] == [1]
        await nothing_in_hand(system)


@pytest.mark.asyncio
async def test_delivery_with_excessive_time_limit_is_rejected():
    async with fog(consumer_timeout_s=100.0, time_limit_s=30.0) as system:
        await publish(system, message(tasks.note, b'{"name": "a"}', time_limit=40.5))
        refused = await system.recorder.wait_for(TaskRejected)
        assert refused.reason == "rejected"
        assert refused.error == Mentions("time_limit", 40.5, 40)
        assert (await system.submitter.results.handle("foreign-1").outcome(5)).state == "failed"
        assert not tasks.runs["a"]


@pytest.mark.asyncio
@pytest.mark.virtual_time
async def test_long_task_runs_with_default_settings():
    polls = ("executor_tick_s", "status_s", "cancel_poll_s", "result_poll_s", "loss_poll_s", "limit_poll_s")
    async with fog(timings=Timings(**dict.fromkeys(polls, 600.0)), roles=("tier-executor",)) as system:
        handle = await system.submit(tasks.doze.options(time_limit=86_400), "long", 2100)
        assert await handle.result(3000) == "long"
        assert tasks.runs["long"] == 1
