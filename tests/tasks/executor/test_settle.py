"""The steps after an attempt while the store or the broker has a fault."""

from datetime import UTC, datetime

import anyio
import pytest

from fogactors.core import ActorExited
from fogactors.errors import TaskFailed
from fogactors.messages import TaskMessage, TaskResult
from fogactors.store import Keyspace, local_store
from fogactors.tasks.events import (
    DuplicateResult,
    ResultStoreRecovered,
    ResultStoreUnavailable,
    TaskDeadLettered,
    TaskFinished,
)
from fogactors.tasks.executor.settle import announce
from fogactors.tasks.executor.store import GuardedStore
from fogactors.testing.kit import eventually
from fogactors.wire.topology import RESULTS
from tests.support.errors import Mentions, raises
from tests.support.timings import FAST, fast
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import Hanging, fog, message, nothing_in_hand, publish, settled

pytestmark = pytest.mark.asyncio


# -- the store is away


@pytest.mark.parametrize("switch", ["unavailable", "full"])
async def test_results_wait_at_the_broker_until_the_store_has_recovered(switch):
    async with fog() as system:
        setattr(system.store, switch, True)
        handles = [await system.submit(tasks.add, n, 1) for n in range(5)]
        failing = await system.submit(tasks.bad, "raise")
        await system.recorder.wait_for(TaskFinished, count=6)
        await system.wait_idle()
        await anyio.sleep(0.4)  # time for looks whether it is back: one that is full can be read
        assert len(system.recorder.of(ResultStoreUnavailable)) == 1
        assert not system.recorder.of(ResultStoreRecovered)
        setattr(system.store, switch, False)
        assert [await handle.result(5) for handle in handles] == [1, 2, 3, 4, 5]
        with raises(TaskFailed, type="ValueError", detail="nope"):
            await failing.result(5)
        await nothing_in_hand(system)
        await system.recorder.wait_for(ResultStoreRecovered)  # though no other result has come
        [recovered] = system.recorder.of(ResultStoreRecovered)
        assert len(system.recorder.of(ResultStoreUnavailable)) == 1
        assert recovered.unrecorded == (await system.load()).unrecorded >= 6
        assert not system.recorder.of(ActorExited)


async def test_a_hanging_store_counts_as_unavailable():
    async with fog(wrap_store=lambda store: Hanging(store, "record_new", "record"), roles=("tier-executor",)) as system:
        handle = await system.submit(tasks.add, 1, 2)
        event = await system.recorder.wait_for(ResultStoreUnavailable, timeout=3)
        assert "0.2 s" in event.error
        await system.wait_idle()
        assert system.ready("results.pending") == 1
        await nothing_in_hand(system)
        assert handle.id


async def test_a_hanging_store_delays_few_tasks():
    hanging = []

    def hang(store):
        hanging.append(Hanging(store, "record_new", "record", "result"))
        return hanging[-1]

    async with fog(wrap_store=hang, roles=("tier-executor",), timings=fast(retry_s=60.0)) as system:
        for n in range(40):
            await system.submit(tasks.add, n, 1)
        await system.recorder.wait_for(TaskFinished, count=40)
        assert sum(each.asked for each in hanging) <= 4  # those that ran when it was not known yet: one for each slot
        assert system.ready("results.pending") == 40
        assert (await system.load()).unrecorded == 40
        for each in hanging:
            each.hangs = False


async def test_a_result_that_the_store_took_without_an_answer_is_no_duplicate():
    class Deaf:
        """A store that takes results, and answers too late."""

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


async def test_reads_do_not_delay_the_recovery_check():
    store, told = local_store(memory := Keyspace()), []
    its = GuardedStore(
        store, worker="w", emit=told.append, now=lambda: datetime.now(UTC), result_ttl_s=60, timings=FAST
    )
    memory.unavailable = True
    assert await its.record(TaskResult(task_id="a-1", name="t", state="failed", finished=datetime.now(UTC))) is None
    memory.unavailable = False
    task = TaskMessage(id="a-1", name="t", created=datetime.now(UTC))
    with anyio.fail_after(8):
        while isinstance(told[-1], ResultStoreUnavailable):  # as many look-ups come as there can
            await its.result(task)
            await its.start_attempt(its.start_of(task), 1.0)
            await anyio.sleep(0.01)
    assert [type(each) for each in told] == [ResultStoreUnavailable, ResultStoreRecovered]


async def test_a_refused_result_is_published_again_before_the_task_is_requeued():
    async with fog() as system:
        system.store.unavailable = True
        system.broker.faults.reject("results.pending", 2)
        handle = await system.submit(tasks.note, "a")
        await system.recorder.wait_for(TaskFinished)
        system.store.unavailable = False
        assert await handle.result(5) == "a"
        assert tasks.runs["a"] == 1
        await nothing_in_hand(system)


async def test_a_task_is_not_acknowledged_until_its_result_is_stored():
    async with fog(publish_timeout_s=0.15) as system:
        system.store.unavailable = True
        system.broker.faults.reject("results.pending", 2)
        handle = await system.submit(tasks.note, "a")
        await eventually(lambda: tasks.runs["a"] == 2, "it runs again")
        system.store.unavailable = False
        assert await handle.result(5) == "a"


# -- a crash between two steps: the broker delivers again


async def test_a_task_with_a_stored_result_does_not_run_again_after_a_crash():
    async with fog() as system:
        system.broker.faults.redeliver("tasks.normal")
        handle = await system.submit(tasks.note, "a")
        await system.recorder.wait_for(DuplicateResult, task_id=handle.id)
        await settled(system)
        assert tasks.runs["a"] == 1
        assert len(system.recorder.of(TaskFinished)) == 1


async def test_a_crash_between_retry_and_ack_keeps_the_limit_of_attempts():
    async with fog() as system:
        system.broker.faults.redeliver("tasks.normal")
        handle = await system.submit(tasks.flaky, "a", 2)
        assert await handle.result(5) == 3
        await eventually(lambda: not system.ready("retry.1"), "the delay queue is empty")
        await settled(system)
        assert tasks.runs["a"] <= 3 + 1
        assert len(system.recorder.of(TaskFinished)) == 1


async def test_a_crash_between_dead_letter_and_ack_gives_one_result():
    async with fog() as system:
        system.broker.faults.redeliver("tasks.normal")
        handle = await system.submit(tasks.bad, "raise")
        await system.recorder.wait_for(DuplicateResult, task_id=handle.id)
        await settled(system)
        assert [event.state for event in system.recorder.of(TaskFinished)] == ["failed"]


async def test_the_executor_reports_the_end_even_if_the_reaper_is_faster():
    async with fog() as system:
        system.broker.faults.confirm_delay_s = 0.05  # the reaper has the letter before the executor has its confirm
        handle = await system.submit(tasks.bad, "raise")
        await system.recorder.wait_for(TaskFinished, task_id=handle.id, state="failed")
        assert not system.recorder.of(DuplicateResult)


# -- the broker refuses


async def test_a_refused_retry_is_published_again():
    async with fog() as system:
        system.broker.faults.reject("retry.1")
        assert await (await system.submit(tasks.flaky, "a", 2)).result(5) == 3
        await settled(system)


async def test_a_full_feed_does_not_keep_a_task_from_ending():
    async with fog() as system:
        system.broker.faults.reject("results.success", 3)
        for n in range(3):
            assert await (await system.submit(tasks.add, n, 0)).result(5) == n
        await settled(system)


# -- too large


async def test_a_task_of_the_largest_size_can_be_retried_and_given_up():
    async with fog() as system:
        body = message(tasks.bad, args=b'{"how": "raise", "pad": "%s"}' % (b"x" * 1_048_000))[:-1] + b"}"
        assert 1_048_000 < len(body) <= 1_048_576
        await publish(system, body)
        await system.recorder.wait_for(TaskDeadLettered)
        await eventually(lambda: system.ready("dlq.parked") == 1, "parked")
        assert system.dead_letters[0].body == body
        await settled(system)


async def test_a_too_large_dead_letter_is_published_without_its_body():
    async with fog(max_body=100_000) as system:
        body = message(tasks.bad, args=b'{"how": "raise", "pad": "%s"}' % (b"x" * 90_000))
        await publish(system, body)
        await eventually(lambda: system.ready("dlq.parked") == 1, "parked")
        letter = system.dead_letters[0]
        assert letter.body == b""
        assert letter.error.message == Mentions(len(body))
        with pytest.raises(TaskFailed):
            await system.submitter.handle("foreign-1").result(5)
        await settled(system)


# -- what another client writes


async def test_a_reply_to_cannot_publish_into_the_feed():
    async with fog() as system:
        got = []
        queue = await system.bus.open_exclusive("", ((RESULTS, "results.success.forged"),))
        await system.bus.consume(queue, got.append, prefetch=10)
        await publish(system, message(tasks.add, b'{"a": 1, "b": 2}', reply_to="results.success.forged"))
        await system.recorder.wait_for(TaskFinished)
        await settled(system)
        assert got == []


async def test_a_too_long_routing_key_is_not_published():
    keys = []

    class Bus:
        def send(self, exchange, key, message):
            keys.append(key)

    result = TaskResult(task_id="a", name="x" * 300, state="failed", finished=datetime.now(UTC))
    announce(Bus(), result, "reply.me")
    result.name = "t"
    announce(Bus(), result, "reply." + "y" * 300)
    assert keys == ["reply.me", "results.failed.t"]


async def test_a_task_with_a_too_long_name_is_refused():
    class Long:
        name = "x" * 300

    async with fog() as system:
        await publish(system, message(Long, reply_to="reply." + "y" * 300))
        with raises(TaskFailed, type="UnknownTask"):
            await system.submitter.handle("foreign-1").result(5)
        await settled(system)


async def test_a_retry_keeps_fields_of_a_newer_version():
    async with fog() as system:
        body = message(tasks.flaky, b'{"name": "a", "failures": 9}', max_attempts=2)
        await publish(system, body[:-1] + b',"colour":"red"}')
        await eventually(lambda: system.ready("dlq.parked") == 1, "parked")
        letter = system.dead_letters[0]
        assert letter.attempts == 2
        assert b'"colour":"red"' in letter.body
