"""After a bug, a lost connection or a killed process, no task is lost and each task has one result."""

import os
import random
import signal

import anyio
import pytest

from fogactors.core import ActorExited, ActorStarted, Intensity, SupervisorPaused
from fogactors.tasks.events import QueueUnavailable, TaskFinished, TaskStarted, WorkerCrashed
from fogactors.tasks.executor.attempt import Attempt
from fogactors.tasks.executor.settle import Settler
from fogactors.testing.kit import eventually
from fogactors.wire import fog_topology
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import fog, nothing_in_hand, publish, settled

pytestmark = pytest.mark.asyncio

EXECUTOR = "fogactors/tier-executor-light/executor"
LINK = "fogactors/tier-executor-light/connection/link"


async def all_held(system, names):
    handles = [await system.submit(tasks.hold, name, "all") for name in names]
    await eventually(lambda: all(tasks.runs[name] for name in names), "all run")
    return handles


def fail_once(monkeypatch, owner, name, error):
    real = getattr(owner, name)
    failed = []

    async def method(self, *args, **options):
        if not failed:
            failed.append(args)
            raise error
        return await real(self, *args, **options)

    monkeypatch.setattr(owner, name, method)


async def test_internal_error_fails_one_task_but_not_executor(monkeypatch):
    fail_once(monkeypatch, Attempt, "run", RuntimeError("a bug"))
    async with fog() as system:
        handles = [await system.submit(tasks.hold, name, "all") for name in "abcdef"]
        tasks.gate("all").set()
        outcomes = [await handle.outcome(5) for handle in handles]
        assert sorted(each.state for each in outcomes) == ["failed"] + 5 * ["succeeded"]
        letter = await system.dead_letters.wait_for(task=tasks.hold)
        assert (letter.error.type, letter.error.message) == ("RuntimeError", "a bug")
        assert "Traceback" in letter.error.traceback
        await settled(system)


async def test_result_is_stored_individually_when_batch_fails(monkeypatch):
    fail_once(monkeypatch, Settler, "settle_successes", RuntimeError("a bug"))
    async with fog() as system:
        handles = await all_held(system, "abcd")
        tasks.gate("all").set()
        assert [await handle.result(5) for handle in handles] == list("abcd")
        await settled(system)


async def test_killed_executor_loses_no_tasks():
    async with fog() as system:
        handles = await all_held(system, "abcd")
        system.executor().kill()
        await eventually(lambda: all(tasks.runs[name] == 2 for name in "abcd"), "all run again")
        tasks.gate("all").set()
        assert [await handle.result(5) for handle in handles] == list("abcd")
        assert len(system.recorder.of(TaskFinished)) == 4


async def test_connection_loss_restarts_link_but_not_executor():
    async with fog() as system:
        handles = await all_held(system, "abcd")
        system.cut("tier-executor-light")
        await system.recorder.wait_for(ActorStarted, path=LINK, incarnation=2)
        tasks.gate("all").set()
        assert [await handle.result(5) for handle in handles] == list("abcd")
        await system.wait_idle()
        assert len(system.recorder.of(TaskFinished)) == 4
        assert [event.exit.kind for event in system.recorder.of(ActorExited, LINK)] == ["failed"]
        assert not system.recorder.of(ActorExited, EXECUTOR)


async def test_executor_waits_for_unavailable_broker():
    async with fog(intensity=Intensity(3, 5.0)) as system:
        handles = await all_held(system, "abcd")
        system.broker.faults.down()
        await system.recorder.wait_for(ActorExited, path=LINK)
        await system.recorder.wait_for(SupervisorPaused)
        system.broker.faults.up()
        tasks.gate("all").set()
        assert [await handle.result(10) for handle in handles] == list("abcd")
        assert len(system.recorder.of(TaskFinished)) == 4


async def test_requeue_during_connection_loss_does_not_delay_restart():
    async with fog(publish_timeout_s=30, skip_delays=False) as system:
        await system.submit(tasks.retried_in_a_second)
        system.broker.faults.confirm_delay_s = 5
        await eventually(lambda: system.ready("retry.1") > 0, "a retry that is not yet confirmed")
        system.kill("tier-executor-light")
        system.broker.faults.confirm_delay_s = 0
        await system.recorder.wait_for(ActorStarted, path=EXECUTOR, incarnation=2, timeout=2)


@pytest.mark.system
async def test_task_reruns_after_worker_process_is_killed(tmp_path):
    async with fog() as system:
        handle = await system.submit(tasks.stay, tmp_path)
        await eventually((tmp_path / "pid").exists, "it runs", timeout=10)
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
        assert await handle.result(10) == "second"
        assert "SIGKILL" in system.recorder.of(WorkerCrashed)[0].error
        assert (await handle.outcome(1)).attempts == 2
        await system.wait_idle()
        await nothing_in_hand(system)


@pytest.mark.expensive
@pytest.mark.parametrize("seed", range(3))
async def test_each_task_finishes_once_under_random_faults(seed):
    rng = random.Random(seed)
    calls = [
        (tasks.add, (1, 2)),
        (tasks.bad, ("raise",)),
        (tasks.bad, ("cancelled",)),
        (tasks.bad_thread, ("exit",)),
        (tasks.bad, ("large",)),
        (tasks.hang, ()),
        (tasks.note.options(cpu=0.5), ("big",)),
        (tasks.note.options(memory_mb=300), ("wide",)),
        (tasks.note.options(deadline_s=1e-6), ("late",)),
    ]
    async with fog() as system:
        handles = []
        for n in range(80):
            task, args = rng.choice(calls)
            handles.append(await system.submit(task.options(priority=rng.choice(["high", "normal", "low"])), *args))
            if rng.random() < 0.1:
                await publish(system, b"garbage")
            if n % 20 == 19:
                await anyio.sleep(rng.random() * 0.02)
                rng.choice([system.executor().kill, lambda: system.broker.kill_connection("tier-executor-light")])()
        for handle in handles:
            await handle.outcome(10)
        await system.wait_idle()
        await nothing_in_hand(system)
        assert len(system.store.keys("fog:result:*")) == 80
        ended = [event.task_id for event in system.recorder.of(TaskFinished)]
        assert len(ended) == len(set(ended))


async def test_lost_publisher_confirm_may_repeat_attempt_but_task_finishes_once():
    async with fog() as system:
        handle = await system.submit(tasks.flaky, "a", 1)
        system.broker.faults.lose_confirms()
        assert await handle.result(5) in (2, 3)
        await system.wait_idle()
        await anyio.sleep(0.15)  # Wait for the duplicate, which may still be in the delay queue.
        await system.wait_idle()
        attempts = [event.attempt for event in system.recorder.of(TaskStarted)]
        assert max(attempts) <= 3
        assert len(system.recorder.of(TaskFinished)) == 1
        await nothing_in_hand(system)


async def test_deleted_queue_is_reported_and_consumed_once_recreated():
    async with fog() as system:
        running = await system.submit(tasks.hold.options(priority="high"), "gate")
        await system.recorder.wait_for(TaskStarted, task_id=running.id)
        system.broker.delete_queue("tasks.normal")
        event = await system.recorder.wait_for(QueueUnavailable, priority="normal")
        assert "tasks.normal" in event.error
        system.broker.declare(fog_topology())
        assert await (await system.submit(tasks.add, 1, 2)).result(5) == 3
        tasks.gate("gate").set()
        assert (await running.outcome(5)).attempts == 1
        assert not system.recorder.of(ActorExited)
