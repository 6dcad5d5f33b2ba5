"""A draining executor accepts no new tasks, requeues waiting tasks, and finishes or cancels running tasks."""

import anyio
import anyio.to_thread
import psutil
import pytest

from fogactors.core import ActorExited, StopChild
from fogactors.errors import ActorDead
from fogactors.tasks.events import TaskFinished, TaskRequeued, TaskStarted
from fogactors.tasks.requests import Cancel, GetLoad, GetStatus
from fogactors.testing import run_virtual
from fogactors.testing.kit import eventually
from fogactors.wire import decode
from fogactors.wire.messages import TaskMessage
from tests.support.errors import Mentions
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import Hanging, fog, message, nothing_in_hand, publish

pytestmark = pytest.mark.asyncio


async def consuming(system):
    await eventually(lambda: system.broker.depths()["tasks.normal"].consumers, "the executor's consumer")


async def back_in_its_queue(system, queue="tasks.normal"):
    """Return the requeued tasks by ID, and check that their deliveries were not counted."""
    await eventually(lambda: not system.ready("retry.1"), "the delay queue is empty")
    deliveries = await system.peek(queue)
    assert not any(delivery.delivery_count for delivery in deliveries)
    found = {task.id: task for task in (decode(delivery.body, TaskMessage) for delivery in deliveries)}
    assert {task.attempt for task in found.values()} <= {1}
    assert len(found) == len(deliveries)
    return found


async def test_drain_finishes_running_tasks_and_requeues_others():
    async with fog(drain_s=1.0, lookahead=1) as system:
        handles = [await system.submit(tasks.hold, name, "quick" if name in "ab" else "never") for name in "abcdefgh"]
        await eventually(lambda: all(tasks.runs[name] for name in "abcd"), "four run")
        async with anyio.create_task_group() as group:
            group.start_soon(system.stop)
            await system.recorder.wait_for(TaskRequeued, reason="draining")
            tasks.gate("quick").set()
            await system.recorder.wait_for(TaskFinished, count=2)
            # The executor no longer fills the freed slots or consumes from the queue.
        assert [tasks.runs[name] for name in "abcdefgh"] == [1, 1, 1, 1, 0, 0, 0, 0]
        assert [await handle.result(1) for handle in handles[:2]] == ["a", "b"]
        found = await back_in_its_queue(system)
        assert set(found) == {handle.id for handle in handles[2:]}
        requeued = {event.task_id: event.reason for event in system.recorder.of(TaskRequeued)}
        assert requeued == {
            handles[2].id: Mentions("drain"),
            handles[3].id: Mentions("drain"),
            handles[4].id: "draining",
        }
        assert [found[handle.id].hops for handle in handles[2:]] == [1, 1, 0, 0, 0, 0]


async def test_stop_just_after_delivery_does_not_count_as_attempt():
    async with fog(lookahead=1) as system:
        await consuming(system)
        handles = [await system.submit(tasks.note, name) for name in "abcde"]
        system.executor().stop()  # Stop in the same event loop iteration.
        for handle in handles:
            assert (await handle.outcome(5)).attempts == 1  # This would be 2 if the first delivery had counted.
        assert {event.reason for event in system.recorder.of(TaskRequeued)} == {"draining"}


@pytest.mark.system
async def test_drain_abandons_threads_and_kills_processes(tmp_path):
    before = set(psutil.Process().children())  # Exclude servers started by other tests.
    async with fog(drain_s=0.05) as system:
        thread = await system.submit(tasks.block, "thread")
        process = await system.submit(tasks.stay, tmp_path)
        await eventually((tmp_path / "pid").exists, "the process runs", timeout=10)
        await system.stop()
        assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))
        assert set(await back_in_its_queue(system)) == {thread.id, process.id}
        assert set(psutil.Process().children()) <= before


async def test_drain_does_not_wait_for_idle_threads():
    async with fog(drain_s=30) as system:
        tasks.lock("a").set()
        await (await system.submit(tasks.block, "a")).result(5)
        with anyio.fail_after(10):
            await system.stop()


async def test_failure_caused_by_drain_does_not_count_as_attempt():
    async with fog(drain_s=0.05) as system:
        handle = await system.submit(tasks.stubborn, "a")
        await eventually(lambda: tasks.runs["a"] == 1, "it runs")
        await system.stop()
        assert set(await back_in_its_queue(system)) == {handle.id}
        assert not system.recorder.of(TaskFinished)


async def test_drain_requeues_task_whose_result_lookup_hangs():
    """Use virtual time, because the task would start if the lookup timed out before the drain."""

    async def scenario():
        stores = []

        def hanging(store):
            stores.append(Hanging(store, "start_attempts"))
            return stores[-1]

        async with fog(wrap_store=hanging, roles=("tier-executor",)) as system:
            # A republished task may already have a result, so the executor looks for one.
            await publish(system, message(tasks.note, b'{"name": "a"}', hops=1))
            await eventually(lambda: any(each.asked for each in stores), "the lookup")
            await system.stop()
            assert not system.recorder.of(TaskStarted)
            assert len(await back_in_its_queue(system)) == 1

    await anyio.to_thread.run_sync(run_virtual, scenario)


async def test_drain_waits_for_tasks_that_are_being_finalized():
    """Cancelling a task between publishing its retry and acknowledging it would requeue it, creating a duplicate."""
    async with fog(drain_s=0.05, skip_delays=False) as system:
        await system.submit(tasks.retried_in_a_second)
        system.broker.faults.confirm_delay_s = 0.3
        await eventually(lambda: system.ready("retry.1") > 0, "the retry is on its way")
        await system.stop()
        system.broker.faults.confirm_delay_s = 0
        await nothing_in_hand(system)
        system.advance(1)
        await eventually(lambda: not system.ready("retry.1"), "the delay queue is empty")
        copies = [decode(delivery.body, TaskMessage) for delivery in await system.peek("tasks.normal")]
        assert [task.attempt for task in copies] == [2]


async def test_tasks_are_requeued_to_their_original_queue():
    async with fog(drain_s=0.05) as system:
        for priority in ("high", "normal", "low"):
            await system.submit(tasks.hold.options(priority=priority), priority, "never")
        await system.recorder.wait_for(TaskStarted, count=3)
        await system.stop()
        for queue in ("tasks.high_priority", "tasks.normal", "tasks.low_priority"):
            assert len(await back_in_its_queue(system, queue)) == 1


async def test_task_is_not_lost_if_broker_rejects_requeue_during_drain():
    async with fog(drain_s=0.05, publish_timeout_s=0.05) as system:
        handle = await system.submit(tasks.hold, "a", "never")
        await system.recorder.wait_for(TaskStarted)
        system.broker.faults.reject("retry.1")
        await system.stop()
        delivery = (await system.peek("tasks.normal"))[0]
        assert (decode(delivery.body, TaskMessage).id, delivery.delivery_count) == (handle.id, 1)


async def test_draining_executor_handles_queries_and_cancellations():
    async with fog(drain_s=30, lookahead=1) as system, anyio.create_task_group() as stopping:
        handle = await system.submit(tasks.hold, "a", "never")
        await system.recorder.wait_for(TaskStarted)
        waiting = [await system.submit(tasks.hold, name, "never") for name in "bcdef"]
        stopping.start_soon(system.actors.ref("fogactors/tier-executor-light").ask, StopChild("executor"), 40)
        await system.recorder.wait_for(TaskRequeued)
        assert (await system.executor().ask(GetStatus(handle.id))).state == "running"
        for each in (handle, *waiting[:3]):
            await system.executor().ask(Cancel(each.id))
        ended = await system.recorder.wait_for(TaskFinished, task_id=handle.id)
        assert ended.state == "cancelled"
    assert system.recorder.of(ActorExited, "fogactors/tier-executor-light/executor")[0].exit.kind == "stopped"


async def test_disconnected_executor_stops_after_drain_timeout():
    async with fog(drain_s=0.1) as system:
        for name in "abcdef":
            await system.submit(tasks.hold, name, "never")
        await system.recorder.wait_for(TaskStarted, count=4)
        system.broker.faults.down()
        with anyio.fail_after(2.5):
            await system.stop()
        await nothing_in_hand(system)
        assert system.ready("tasks.normal") == 6


async def test_drain_continues_without_connection():
    async with fog(drain_s=30, lookahead=1) as system:
        handles = [await system.submit(tasks.hold, name, "all") for name in "abcdef"]
        await system.recorder.wait_for(TaskStarted, count=4)
        with anyio.fail_after(10):
            async with anyio.create_task_group() as group:
                group.start_soon(system.stop)
                await system.recorder.wait_for(TaskRequeued)
                system.broker.faults.down()
                await anyio.sleep(0.1)
                tasks.gate("all").set()
        assert [system.store.result(each.id) is not None for each in handles] == 4 * [True] + 2 * [False]
        await nothing_in_hand(system)


async def test_draining_executor_replies_to_every_request():
    async with fog(drain_s=30, lookahead=1) as system:
        for name in "abcdef":
            await system.submit(tasks.hold, name, "the end of the drain")
        await system.recorder.wait_for(TaskStarted, count=4)
        async with anyio.create_task_group() as group:
            group.start_soon(system.stop)
            await system.recorder.wait_for(TaskRequeued)
            assert (await system.executor().ask(GetLoad(), timeout=5)).running == 4
            tasks.gate("the end of the drain").set()
        with pytest.raises(ActorDead):
            await system.executor().ask(GetLoad(), timeout=5)


async def test_drain_dead_letters_invalid_messages_and_requeues_others():
    async with fog() as system:
        await consuming(system)
        await publish(system, b"garbage")
        await system.submit(tasks.note, "a")
        await system.stop()
        assert system.ready("dlq") + system.ready("dlq.parked") == 1
        await nothing_in_hand(system)
