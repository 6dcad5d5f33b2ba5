"""A cancelled task does not run, wherever it was when it was cancelled."""

from datetime import UTC, datetime

import anyio
import pytest

from fogactors.bus.commands import CommandClient
from fogactors.core import ActorStarted
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import StoreUnavailable
from fogactors.tasks.events import CancellationsUnknown, DuplicateResult, TaskFinished
from fogactors.tasks.executor import cancellations
from fogactors.tasks.executor.cancellations import Cancellations
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.requests import Cancel, GetStatus, Pause, Resume
from fogactors.testing.kit import eventually
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.topology import CANCELLATIONS
from tests.support.timings import FAST
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import Hanging, fog, message, nothing_in_hand, publish

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

EXECUTOR = "fogactors/tier-executor-light/executor"


async def cancel(system, task_id, generation=0):
    """Store a cancellation as a submitter does, without notifying the executors. Return the stored state."""
    result = TaskResult(task_id=task_id, name="", state="cancelled", generation=generation, finished=datetime.now(UTC))
    return (await local_store(system.store).cancel(result)).state


class Recorded:
    """A store that contains the given cancellations."""

    def __init__(self, found):
        self.found, self.unavailable, self.refused = found, False, 0
        self.loss = local_store(Keyspace()).loss

    async def cancelled(self):
        if self.unavailable:
            self.refused += 1
            raise StoreUnavailable("away")
        return dict(self.found)


def cancellations_in(store):
    config = ExecutorConfig(node="node", tier="light", timings=FAST)
    return Cancellations(MemoryBus(MemoryBroker()), store, config, lambda: None)


def of(task_id, generation):
    return TaskMessage(id=task_id, name="t", generation=generation, created=datetime.now(UTC))


async def paused(system, *submits):
    await system.executor().ask(Pause())
    return [await system.submit(*each) for each in submits]


async def test_new_executor_loads_earlier_cancellations():
    async with fog() as system:
        (pending,) = await paused(system, (tasks.note, "pending"))
        assert await cancel(system, pending.id) == "cancelled"
        system.kill("tier-executor-light")
        await system.recorder.wait_for(ActorStarted, path=EXECUTOR, incarnation=2)
        await system.executor().ask(Resume())
        ended = await system.recorder.wait_for(TaskFinished, task_id=pending.id)
        assert (ended.state, tasks.runs["pending"]) == ("cancelled", 0)
        assert not system.recorder.of(DuplicateResult)
        await nothing_in_hand(system)


async def test_running_executor_remembers_cancellations():
    async with fog() as system:
        pending, other = await paused(system, (tasks.note, "pending"), (tasks.note, "other"))
        await cancel(system, pending.id)
        assert await system.executor().ask(Cancel(pending.id)) is None
        system.store.expire_now("results", pending.id)  # Simulate a cancellation older than the result TTL.
        await system.executor().ask(Resume())
        assert await other.result(5) == "other"
        assert (await pending.outcome(5)).state == "cancelled"
        assert tasks.runs["pending"] == 0


async def test_replay_of_cancelled_task_runs():
    async with fog() as system:
        await cancel(system, "foreign-1")
        await system.executor().ask(Cancel("foreign-1"))
        await publish(system, message(tasks.note, b'{"name": "again"}', generation=1, hops=1))
        await eventually(lambda: tasks.runs["again"] == 1, "it runs")
        await system.recorder.wait_for(TaskFinished, state="succeeded")


async def test_cancellation_is_announced_even_if_result_is_already_stored():
    async with fog() as system:
        handle = await system.submit(tasks.hold, "a")
        await eventually(lambda: tasks.runs["a"] == 1, "it runs")
        await cancel(system, handle.id)
        where = await system.executor().ask(Cancel(handle.id))
        assert (where.state, where.attempt, where.mode, where.worker) == ("running", 1, "async", "node/light")
        ended = await system.recorder.wait_for(TaskFinished, task_id=handle.id)
        assert ended.state == "cancelled"
        assert not system.recorder.of(DuplicateResult)
        assert system.ready("results.failed") == 1  # Subscribers are notified once.
        assert await system.executor().ask(GetStatus(handle.id)) is None


async def test_task_that_succeeds_before_cancellation_is_still_reported_as_successful():
    async with fog() as system:
        handle = await system.submit(tasks.note, "a")
        await handle.result(5)
        assert await cancel(system, handle.id) == "succeeded"
        await system.executor().ask(Cancel(handle.id))
        assert (await handle.outcome(5)).state == "succeeded"


async def test_redelivered_task_stays_cancelled_even_if_executor_missed_the_command():
    async with fog() as system:
        await cancel(system, "foreign-1")
        await publish(system, message(tasks.note, b'{"name": "a"}', hops=1))
        ended = await system.recorder.wait_for(TaskFinished)
        assert (ended.state, tasks.runs["a"]) == ("cancelled", 0)


async def test_executor_reloads_cancellations_after_subscribing_to_commands():
    """After a reconnect, a command may be missed between the executor's first load and the new subscription."""
    may_subscribe, stores = anyio.Event(), []

    def count_loads(store):
        stores.append(Hanging(store, "cancelled"))
        stores[0].hangs = False
        return stores[0]

    def delay_commands(name, bus):
        open_exclusive = bus.open_exclusive

        async def delayed(*args, **options):
            if tasks.runs["a"]:
                await may_subscribe.wait()
            return await open_exclusive(*args, **options)

        bus.open_exclusive = delayed
        return bus

    async with fog(wrap_store=count_loads, wrap_bus=delay_commands, roles=("tier-executor",)) as system:
        handle = await system.submit(tasks.hold, "a")
        await eventually(lambda: tasks.runs["a"], "it runs")
        before = stores[0].asked
        system.cut("tier-executor-light")
        await eventually(lambda: stores[0].asked > before and not system.ready("tasks.normal"), "the first load")
        await cancel(system, handle.id)
        may_subscribe.set()
        await system.recorder.wait_for(TaskFinished, task_id=handle.id, state="cancelled")


async def test_task_delivered_just_after_cancel_command_is_cancelled():
    async with fog() as system:
        await cancel(system, "foreign-1")
        executor = system.executor()
        executor.tell_nowait(Cancel("foreign-1"))
        await publish(system, message(tasks.note, b'{"name": "a"}'))
        ended = await system.recorder.wait_for(TaskFinished)
        assert (ended.state, tasks.runs["a"]) == ("cancelled", 0)


async def test_cancellation_of_older_generation_does_not_replace_newer_cancellation():
    known = cancellations_in(Recorded({"a": 1, "b": 0}))
    known.add("a", 0)
    known.add("c", 0)
    async with anyio.create_task_group() as group:
        group.start_soon(known.run)
        await known.reload()
        group.cancel_scope.cancel()
    assert of("a", 1) in known
    assert of("c", 0) in known
    assert of("a", 2) not in known
    assert of("b", 1) not in known


async def test_flood_of_cancel_commands_does_not_evict_stored_cancellations():
    known = cancellations_in(Recorded({f"r{n}": 0 for n in range(10)}))
    async with anyio.create_task_group() as group:
        group.start_soon(known.run)
        await known.reload()
        group.cancel_scope.cancel()
    for n in range(cancellations.MAX_NOTIFIED + 2):
        known.add(f"t{n}", 0)
    assert all(of(f"r{n}", 0) in known for n in range(10))
    assert [of(f"t{n}", 0) in known for n in range(5)] == [False, False, True, True, True]


async def test_refresh_is_retried_after_store_fails_to_respond():
    store = Recorded({})
    known = cancellations_in(store)
    async with anyio.create_task_group() as group:
        group.start_soon(known.run)
        await known.reload()
        store.unavailable = True
        known.refresh()
        await eventually(lambda: store.refused > 0, "it is asked while it is away")
        store.unavailable, store.found = False, {"a": 0}
        await eventually(lambda: of("a", 0) in known, "it is asked again")
        group.cancel_scope.cancel()


async def test_tasks_run_during_store_outage_and_cancellations_load_later():
    hanging = []

    def hang(store):
        hanging.append(Hanging(store, "cancelled"))
        return hanging[-1]

    async with fog(wrap_store=hang, roles=("tier-executor",), lookahead=1) as system:
        held = [await system.submit(tasks.hold, name, "all") for name in "abcd"]
        await eventually(lambda: sum(tasks.runs.values()) == 4, "four run, though the store does not say")
        waiting = await system.submit(tasks.note, "waiting")
        await eventually(lambda: system.ready("tasks.normal") == 0, "it waits in hand")
        await cancel(system, waiting.id)
        hanging[-1].hangs = False
        ended = await system.recorder.wait_for(TaskFinished, task_id=waiting.id)
        assert (ended.state, tasks.runs["waiting"]) == ("cancelled", 0)
        tasks.gate("all").set()
        assert [await each.result(5) for each in held] == list("abcd")


# -- an executor that starts during a store outage


async def restart_without_store(system):
    system.store.unavailable = True
    system.kill("tier-executor-light")
    await system.recorder.wait_for(ActorStarted, path=EXECUTOR, incarnation=2)
    await system.executor().ask(Resume())


async def test_new_executor_reads_cancellations_from_the_broker():
    async with fog() as system:
        cancelled, other = await paused(system, (tasks.note, "cancelled"), (tasks.note, "other"))
        await system.submitter.results.cancel(cancelled.id)
        await restart_without_store(system)
        await system.recorder.wait_for(TaskFinished, task_id=other.id, state="succeeded")
        await system.recorder.wait_for(TaskFinished, task_id=cancelled.id, state="cancelled")
        assert tasks.runs["cancelled"] == 0


async def test_cancellation_from_the_broker_applies_only_to_its_generation():
    async with fog() as system:
        await CommandClient(system.bus).ask("cancel", task_id="foreign-1", generation=1, wait_s=0)
        await restart_without_store(system)
        await publish(system, message(tasks.note, b'{"name": "cancelled"}', generation=1))
        await system.recorder.wait_for(TaskFinished, state="cancelled")
        await publish(system, message(tasks.note, b'{"name": "replayed"}', generation=2))
        await system.recorder.wait_for(TaskFinished, state="succeeded")
        assert (tasks.runs["cancelled"], tasks.runs["replayed"]) == (0, 1)


@pytest.mark.expensive
async def test_executor_waits_while_neither_server_can_list_cancellations():
    async with fog() as system:
        (handle,) = await paused(system, (tasks.note, "a"))
        system.broker.faults.reject(CANCELLATIONS, times=1000)
        await restart_without_store(system)
        await system.recorder.wait_for(CancellationsUnknown, waits=True, timeout=30)
        await anyio.sleep(30)
        assert system.ready("tasks.normal") == 1
        system.store.unavailable = False
        assert await handle.result(5) == "a"


async def test_unconfirmed_marker_does_not_stop_tasks():
    async with fog() as system:
        cancelled, _ = await paused(system, (tasks.note, "cancelled"), (tasks.note, "other"))
        await system.submitter.results.cancel(cancelled.id)
        system.broker.faults.lose_confirms(times=1000)
        await restart_without_store(system)
        await eventually(lambda: tasks.runs["other"], "the task runs")
        assert not tasks.runs["cancelled"]
        system.store.unavailable = False


async def test_reconnected_executor_does_not_wait_for_an_unavailable_stream():
    async with fog() as system:
        await (await system.submit(tasks.note, "before")).result(5)
        system.store.unavailable = True
        system.broker.faults.reject(CANCELLATIONS, times=1000)
        system.cut("tier-executor-light")
        await publish(system, message(tasks.note, b'{"name": "after"}'))
        await system.recorder.wait_for(CancellationsUnknown, waits=False, timeout=30)
        await eventually(lambda: tasks.runs["after"], "the task runs")
        system.store.unavailable = False


async def test_missed_cancellation_interrupts_task_when_store_recovers():
    async with fog() as system:
        await (await system.submit(tasks.note, "before")).result(5)
        await cancel(system, "foreign-1")
        system.store.unavailable = True
        system.broker.faults.reject(CANCELLATIONS, times=1000)
        system.cut("tier-executor-light")
        await publish(system, message(tasks.hold, b'{"name": "missed"}'))
        await eventually(lambda: tasks.runs["missed"], "the task runs", timeout=30)
        system.store.unavailable = False
        await system.recorder.wait_for(TaskFinished, task_id="foreign-1", state="cancelled", timeout=30)


async def test_missing_stream_is_reported_and_does_not_stop_tasks():
    async with fog() as system:
        (handle,) = await paused(system, (tasks.note, "a"))
        await system.bus.delete(CANCELLATIONS)
        await restart_without_store(system)
        await system.recorder.wait_for(CancellationsUnknown, waits=False)
        await system.recorder.wait_for(TaskFinished, task_id=handle.id, state="succeeded")


async def test_running_task_is_cancelled_although_no_command_arrives():
    async with fog() as system:
        handle = await system.submit(tasks.hold, "a")
        await eventually(lambda: tasks.runs["a"], "the task runs")
        await cancel(system, handle.id)
        await system.recorder.wait_for(TaskFinished, task_id=handle.id, state="cancelled", timeout=5)
