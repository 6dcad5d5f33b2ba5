"""Tests for settling an attempt during store and broker faults."""

from datetime import UTC, datetime

import anyio
import pytest

from fogactors.core import ActorExited
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import TaskFailed
from fogactors.store import AttemptStart
from fogactors.store.outage import StoreOutageEnded, StoreOutageStarted
from fogactors.tasks.events import DuplicateResult, MessageDeadLettered, TaskFinished
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.settle import announce
from fogactors.tasks.executor.store import GuardedStore
from fogactors.testing.kit import eventually
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.topology import RESULTS
from tests.support.errors import Mentions, raises
from tests.support.outages import outages
from tests.support.timings import FAST, fast
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import Hanging, fog, message, nothing_in_hand, publish, settled

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


# -- store outages


@pytest.mark.parametrize("switch", ["unavailable", "full"])
async def test_results_wait_in_broker_until_store_recovers(switch):
    async with fog() as system:
        setattr(system.store, switch, True)
        handles = [await system.submit(tasks.add, n, 1) for n in range(5)]
        failing = await system.submit(tasks.bad, "raise")
        await system.recorder.wait_for(TaskFinished, count=6)
        await system.wait_idle()
        await anyio.sleep(0.4)  # Allow time for recovery checks, which must not be misled by a full but readable store.
        assert len(outages(system.recorder, "results")) == 1
        assert not outages(system.recorder, "results", StoreOutageEnded)
        setattr(system.store, switch, False)
        assert [await handle.result(5) for handle in handles] == [1, 2, 3, 4, 5]
        with raises(TaskFailed, type="ValueError", detail="nope"):
            await failing.result(5)
        await nothing_in_hand(system)
        # Recovery is detected without a new result.
        await system.recorder.wait_for(StoreOutageEnded, component="results")
        assert (
            len(outages(system.recorder, "results")) == len(outages(system.recorder, "results", StoreOutageEnded)) == 1
        )
        assert (await system.load()).unrecorded >= 6
        assert not system.recorder.of(ActorExited)


async def test_hanging_store_counts_as_unavailable():
    async with fog(wrap_store=lambda store: Hanging(store, "record_new", "record"), roles=("tier-executor",)) as system:
        handle = await system.submit(tasks.add, 1, 2)
        event = await system.recorder.wait_for(StoreOutageStarted, component="results", timeout=3)
        assert "0.2 s" in event.error
        await system.wait_idle()
        assert system.ready("results.pending") == 1
        await nothing_in_hand(system)
        assert handle.id


async def test_full_store_is_not_reported_as_recovered():
    async with fog(roles=("tier-executor",), timings=fast(retry_s=0.001)) as system:
        system.store.full = True
        for count in range(1, 4):
            await system.submit(tasks.nap, 0.01)
            await system.recorder.wait_for(TaskFinished, count=count)
        assert not outages(system.recorder, "results", StoreOutageEnded)
        system.store.full = False
        await system.recorder.wait_for(StoreOutageEnded, component="results")


async def test_hanging_store_delays_only_a_few_tasks():
    hanging = []

    def hang(store):
        hanging.append(Hanging(store, "record_new", "record", "result"))
        return hanging[-1]

    async with fog(wrap_store=hang, roles=("tier-executor",), timings=fast(retry_s=60.0)) as system:
        for n in range(40):
            await system.submit(tasks.add, n, 1)
        await system.recorder.wait_for(TaskFinished, count=40)
        assert sum(each.asked for each in hanging) <= 4  # Only tasks that ran before detection: one per slot.
        assert system.ready("results.pending") == 40
        assert (await system.load()).unrecorded == 40
        for each in hanging:
            each.hangs = False


async def test_result_is_not_treated_as_duplicate_if_store_replies_too_late():
    class Deaf:
        """A store that writes results but replies too late."""

        def __init__(self, store):
            self._store = store

        def __getattr__(self, name):
            return getattr(self._store, name)

        async def record_new(self, results, **options):
            await self._store.record_new(results, **options)
            await anyio.sleep_forever()

    async with fog(wrap_store=Deaf) as system:
        handle = await system.submit(tasks.add, 1, 2)
        assert await handle.result(5) == 3
        await settled(system)
        await eventually(lambda: not system.ready("results.pending"), "the reaper has recorded it too")
        assert not system.recorder.of(DuplicateResult)


async def test_continuous_reads_do_not_delay_detection_of_store_recovery():
    store, told = local_store(memory := Keyspace()), []
    its = GuardedStore(store, ExecutorConfig(node="w", timings=FAST), told.append)
    memory.unavailable = True
    assert await its.record(TaskResult(task_id="a-1", name="t", state="failed", finished=datetime.now(UTC))) is None
    memory.unavailable = False
    task = TaskMessage(id="a-1", name="t", created=datetime.now(UTC))
    with anyio.fail_after(8):
        while isinstance(told[-1], StoreOutageStarted):  # Perform lookups continuously.
            await its.earlier_outcome(task)
            await its.start_attempt(AttemptStart(task.id, 0, 1, "", 0), 1.0)
            await anyio.sleep(0.01)
    assert [type(each) for each in told] == [StoreOutageStarted, StoreOutageEnded]


async def test_rejected_result_is_republished_before_task_is_requeued():
    async with fog() as system:
        system.store.unavailable = True
        system.broker.faults.reject("results.pending", 2)
        handle = await system.submit(tasks.note, "a")
        await system.recorder.wait_for(TaskFinished)
        system.store.unavailable = False
        assert await handle.result(5) == "a"
        assert tasks.runs["a"] == 1
        await nothing_in_hand(system)


async def test_task_is_not_acknowledged_until_result_is_stored():
    async with fog(publish_timeout_s=0.15) as system:
        system.store.unavailable = True
        system.broker.faults.reject("results.pending", 2)
        handle = await system.submit(tasks.note, "a")
        await eventually(lambda: tasks.runs["a"] == 2, "it runs again")
        system.store.unavailable = False
        assert await handle.result(5) == "a"


# -- redelivery after a crash between two steps


async def test_task_with_stored_result_does_not_rerun_after_crash():
    async with fog() as system:
        system.broker.faults.redeliver("tasks.normal")
        handle = await system.submit(tasks.note, "a")
        await system.recorder.wait_for(DuplicateResult, task_id=handle.id)
        await settled(system)
        assert tasks.runs["a"] == 1
        assert len(system.recorder.of(TaskFinished)) == 1


async def test_crash_between_retry_and_ack_respects_attempt_limit():
    async with fog() as system:
        system.broker.faults.redeliver("tasks.normal")
        handle = await system.submit(tasks.flaky, "a", 2)
        assert await handle.result(5) == 3
        await eventually(lambda: not system.ready("retry.1"), "the delay queue is empty")
        await settled(system)
        assert tasks.runs["a"] <= 3 + 1
        assert len(system.recorder.of(TaskFinished)) == 1


async def test_crash_between_dead_letter_and_ack_records_one_result():
    async with fog() as system:
        system.broker.faults.redeliver("tasks.normal")
        handle = await system.submit(tasks.bad, "raise")
        await system.recorder.wait_for(DuplicateResult, task_id=handle.id)
        await settled(system)
        assert [event.state for event in system.recorder.of(TaskFinished)] == ["failed"]


async def test_executor_reports_outcome_even_if_reaper_records_it_first():
    async with fog() as system:
        system.broker.faults.confirm_delay_s = 0.05  # The reaper gets the dead letter before the confirm arrives.
        handle = await system.submit(tasks.bad, "raise")
        await system.recorder.wait_for(TaskFinished, task_id=handle.id, state="failed")
        assert not system.recorder.of(DuplicateResult)


# -- broker rejections


async def test_rejected_retry_is_republished():
    async with fog() as system:
        system.broker.faults.reject("retry.1")
        assert await (await system.submit(tasks.flaky, "a", 2)).result(5) == 3
        await settled(system)


async def test_full_feed_does_not_prevent_task_from_finishing():
    async with fog() as system:
        system.broker.faults.reject("results.success", 3)
        for n in range(3):
            assert await (await system.submit(tasks.add, n, 0)).result(5) == n
        await settled(system)


# -- size limits


async def test_maximum_size_task_can_be_retried_and_dead_lettered():
    async with fog() as system:
        body = message(tasks.bad, args=b'{"how": "raise", "pad": "%s"}' % (b"x" * 1_048_000))[:-1] + b"}"
        assert 1_048_000 < len(body) <= 1_048_576
        await publish(system, body)
        await system.recorder.wait_for(MessageDeadLettered)
        await eventually(lambda: system.ready("dlq.parked") == 1, "parked")
        assert system.dead_letters[0].body == body
        await settled(system)


async def test_oversized_dead_letter_is_published_without_body():
    async with fog(max_body=100_000) as system:
        body = message(tasks.bad, args=b'{"how": "raise", "pad": "%s"}' % (b"x" * 90_000))
        await publish(system, body)
        await eventually(lambda: system.ready("dlq.parked") == 1, "parked")
        letter = system.dead_letters[0]
        assert letter.body == b""
        assert letter.error.message == Mentions(len(body))
        with pytest.raises(TaskFailed):
            await system.submitter.results.handle("foreign-1").result(5)
        await settled(system)


# -- messages from external clients


async def test_forged_reply_to_address_cannot_publish_to_result_feed():
    async with fog() as system:
        got = []
        queue = await system.bus.open_exclusive("", ((RESULTS, "results.success.forged"),))
        await system.bus.consume(queue, got.append, prefetch=10)
        await publish(system, message(tasks.add, b'{"a": 1, "b": 2}', reply_to="results.success.forged"))
        await system.recorder.wait_for(TaskFinished)
        await settled(system)
        assert got == []


async def test_overlong_routing_key_is_not_published():
    keys = []

    class Bus:
        def send(self, exchange, key, message):
            keys.append(key)

    result = TaskResult(task_id="a", name="x" * 300, state="failed", finished=datetime.now(UTC))
    announce(Bus(), result, "reply.me")
    result.name = "t"
    announce(Bus(), result, "reply." + "y" * 300)
    assert keys == ["reply.me", "results.failed.t"]


async def test_task_with_overlong_name_is_rejected():
    class Long:
        name = "x" * 300

    async with fog() as system:
        await publish(system, message(Long, reply_to="reply." + "y" * 300))
        with raises(TaskFailed, type="UnknownTask"):
            await system.submitter.results.handle("foreign-1").result(5)
        await settled(system)


async def test_retry_preserves_fields_from_newer_version():
    async with fog() as system:
        body = message(tasks.flaky, b'{"name": "a", "failures": 9}', max_attempts=2)
        await publish(system, body[:-1] + b',"colour":"red"}')
        await eventually(lambda: system.ready("dlq.parked") == 1, "parked")
        letter = system.dead_letters[0]
        assert letter.attempts == 2
        assert b'"colour":"red"' in letter.body
