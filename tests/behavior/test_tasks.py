"""The life cycle of a task. Every test runs once for each task API and backend."""

import threading
import traceback
from contextlib import suppress
from datetime import timedelta

import anyio
import pytest

from fogactors import PermanentError, RetryableError, RetryPolicy, Skip
from fogactors.errors import (
    BusUnavailable,
    ResultTimeout,
    StoreUnavailable,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    WireError,
)
from fogactors.features.messaging import correlated
from fogactors.tasks.client.tracker import THREAD
from fogactors.tasks.events import MessageRetried, TaskFinished, TaskRequeued
from fogactors.tasks.executor import sources
from fogactors.util.clock import utc_now
from tests.behavior.apis import COMBINATIONS, NODE
from tests.support.polling import TIMEOUT_S, eventually

pytestmark = [
    pytest.mark.virtual_time,
    pytest.mark.asyncio,
    pytest.mark.parametrize(("open_api", "open_backend"), COMBINATIONS, indirect=True),
]


async def echo(run):
    return run.data


async def fail(run):
    raise ValueError(f"attempt {run.attempt} of {run.max_attempts}")


class Gate:
    """Handlers that record the data of their tasks and then wait for `open`."""

    def __init__(self):
        self.started, self.exited = [], []
        self._is_open = threading.Event()

    def open(self):
        self._is_open.set()

    async def hold(self, run):
        self.started.append(run.data)
        try:
            await eventually(self._is_open.is_set, "the gate is open", 2 * TIMEOUT_S)
        finally:
            self.exited.append(run.data)
        return run.data

    def block(self, run):
        self.started.append(run.data)
        assert self._is_open.wait(TIMEOUT_S)
        return run.data

    async def wait_started(self, count=1):
        await eventually(lambda: len(self.started) >= count, f"{count} tasks started")


@pytest.fixture
def gate():
    gate = Gate()
    yield gate
    gate.open()


async def result_of(submit):
    return await (await submit).result(TIMEOUT_S)


async def error_of(handle, kind=TaskFailed):
    with pytest.raises(kind) as raised:
        await handle.result(TIMEOUT_S)
    return raised.value


async def wait_offered(api, *handles, others=0):
    """Wait until a full worker has either prefetched the tasks or left them, and `others` more, to the broker."""

    def are_returned(queues):
        return sum(queue.ready for queue in queues) >= len(handles) + others

    async def are_prefetched():
        return all([(await handle.status()).state == "waiting" for handle in handles])

    if api.prefetches:
        await eventually(are_prefetched, f"the worker holds {handles}")
    else:
        await api.wait_queues(are_returned, f"the broker holds {handles}")


# -- results


async def test_task_waits_for_a_worker_and_returns_its_result(open_api):
    async with open_api(echo) as api:
        handle = await api.submit(echo, {"pages": [1, 2]})
        with pytest.raises(ResultTimeout, match=handle.id):
            await handle.result(0.01)
        async with api.worker():
            assert await handle.result(TIMEOUT_S) == {"pages": [1, 2]}
        outcome = await handle.outcome(TIMEOUT_S)
        assert (outcome.state, outcome.name, outcome.attempts) == ("succeeded", api.names[echo], 1)
        assert outcome.worker.startswith(f"{NODE}/")


async def test_handle_can_be_recreated_from_task_id(open_api):
    async with open_api(echo) as api, api.worker():
        handle = await api.submit(echo, 7)
        assert handle == f"{handle}" == handle.id
        assert await api.handle(handle.id).result(TIMEOUT_S, returns=int) == 7
        with pytest.raises(WireError):
            await api.handle(handle.id).result(TIMEOUT_S, returns=str)
        assert await result_of(api.submit(echo, {"task": handle})) == {"task": handle.id}


async def test_skipped_task_succeeds_without_a_value(open_api):
    async def skip(run):
        raise Skip

    async with open_api(skip) as api, api.worker():
        assert await result_of(api.submit(skip)) is None


async def test_large_argument_and_result_are_delivered(open_api):
    async with open_api(echo) as api, api.worker():
        text = "x " * (1 << 20)
        assert await (await api.submit(echo, text)).result(TIMEOUT_S) == text


@pytest.mark.real_time
async def test_sync_handler_does_not_block_other_tasks(open_api, gate):
    async with open_api(gate.block, echo) as api, api.worker(concurrency=2):
        blocked = await api.submit(gate.block, 1)
        await gate.wait_started()
        assert await result_of(api.submit(echo, 2)) == 2
        gate.open()
        assert await blocked.result(TIMEOUT_S) == 1


@pytest.mark.real_time
async def test_child_task_inherits_the_correlation_id(open_api):
    async def parent(run):
        return [run.id, run.correlation_id, await result_of(api.submit(child))]

    def child(run):
        return run.correlation_id

    async with open_api(parent, child) as api, api.worker(concurrency=2):
        root = await api.submit(parent)
        assert await root.result(TIMEOUT_S) == [root.id] * 3
        with correlated("request-7"):
            handle = await api.submit(parent)
        assert await handle.result(TIMEOUT_S) == [handle.id, "request-7", "request-7"]


# -- failures


async def test_failure_reports_original_error_type_and_traceback(open_api):
    async with open_api(fail) as api, api.worker():
        handle = await api.submit(fail)
        error = await error_of(handle)
    assert (error.type, error.detail, error.task_id) == ("ValueError", "attempt 1 of 1", handle.id)
    assert 'raise ValueError(f"attempt' in "".join(traceback.format_exception(error))


async def test_task_is_retried_until_success_or_its_last_attempt(open_api):
    async def fail_once(run):
        assert run.attempt > 1
        return run.attempt

    async with open_api(fail, fail_once) as api, api.worker():
        failing, recovering = await api.submit(fail, retries=1), await api.submit(fail_once, retries=5)
        assert await recovering.result(TIMEOUT_S) == 2
        assert (await error_of(failing)).detail == "attempt 2 of 2"
        assert [(event.attempt, event.delay_s) for event in api.recorder.of(MessageRetried)] == [(1, 0.25)] * 2
        dead = await api.dead_letter(failing)
        assert (dead.reason, dead.name, dead.attempts) == ("failed", api.names[fail], 2)


@pytest.mark.real_time
async def test_retryable_error_overrides_the_retry_policy(open_api):
    def busy(run):
        raise RetryableError("busy", delay_s=900)

    async with open_api(busy, fail, retry=RetryPolicy(retry_on=())) as api, api.worker():
        assert (await error_of(await api.submit(fail, retries=1))).detail == "attempt 1 of 2"
        assert (await error_of(await api.submit(busy, retries=0))).type == "RetryableError"
        handle = await api.submit(busy, retries=1)
        assert (await api.recorder.wait_for(MessageRetried, message_id=handle, timeout=TIMEOUT_S)).delay_s == 900


async def test_permanent_error_is_dead_lettered_without_a_retry(open_api):
    async def reject(run):
        raise PermanentError("no such printer")

    async with open_api(reject) as api, api.worker():
        handle = await api.submit(reject, retries=5)
        assert (await error_of(handle)).type == "PermanentError"
        dead = await api.dead_letter(handle)
        assert (dead.attempts, dead.error.type, dead.error.message) == (1, "PermanentError", "no such printer")
        assert "in reject" in dead.error.traceback
        assert dead.worker.startswith(f"{NODE}/")


async def test_replay_replaces_the_failure_and_preserves_the_priority(open_api):
    async def fail_until_fixed(run):
        assert is_fixed
        return run.attempt

    async with open_api(fail_until_fixed) as api, api.worker():
        is_fixed, dead_letters = False, {}
        for priority in ("high", "normal", "low"):
            handle = await api.submit(fail_until_fixed, priority=priority)
            await error_of(handle)
            dead_letters[handle, priority] = await api.dead_letter(handle)
        is_fixed = True
        for dead in dead_letters.values():
            await api.replay(dead)
        for handle, priority in dead_letters:
            finished = await api.recorder.wait_for(TaskFinished, task_id=handle, state="succeeded", timeout=TIMEOUT_S)
            assert finished.priority == priority
            assert await handle.result(TIMEOUT_S) == 1


@pytest.mark.parametrize(("defined", "options"), [(0.05, {}), (600, {"time_limit": 0.05})], ids=["task", "submit"])
async def test_time_limit_stops_the_task(open_api, gate, defined, options):
    async with open_api(gate.hold, time_limit=defined) as api, api.worker():
        handle = await api.submit(gate.hold, **options)
        assert (await error_of(handle)).type == "TimeLimitExceeded"
        assert gate.exited == gate.started
        assert (await api.dead_letter(handle)).reason == "time_limit"


# -- scheduling


async def test_task_past_its_deadline_does_not_run(open_api, gate):
    async with open_api(gate.hold) as api, api.worker():
        await api.submit(gate.hold, "first")
        await gate.wait_started()
        late = await api.submit(gate.hold, "late", deadline_s=0.01)
        await anyio.sleep(0.1)  # Let the deadline pass.
        gate.open()
        await error_of(late, TaskExpired)
        assert gate.started == ["first"]
        assert (await late.outcome(TIMEOUT_S)).attempts == 0
        assert (await api.dead_letter(late)).reason == "expired"


async def test_delayed_task_starts_later_without_blocking_others(open_api):
    async with open_api(echo) as api, api.worker():
        submitted = utc_now()
        await api.submit(echo, delay_s=900)
        handle = await api.submit(echo, delay_s=1)
        assert (await handle.outcome(TIMEOUT_S)).started - submitted > timedelta(seconds=0.5)


async def test_higher_priorities_start_first(open_api, gate, monkeypatch):
    async with open_api(gate.hold) as api, api.worker():
        await api.submit(gate.hold, "first")
        await gate.wait_started()
        handles = [await api.submit(gate.hold, each, priority=each) for each in ("low", "normal", "high")]
        await wait_offered(api, *handles)
        # By default, the worker waits only a few milliseconds for a delivery before it starts a lower-priority task.
        monkeypatch.setattr(sources, "FIRST_DELIVERY_S", 0.5)
        monkeypatch.setattr(sources, "REFILL_S", 0.5)
        gate.open()
        await gate.wait_started(4)
        assert gate.started == ["first", "high", "normal", "low"]


async def test_submits_with_same_idempotency_key_create_one_task(open_api, gate):
    gate.open()
    async with open_api(gate.hold, echo) as api:
        first = await api.submit(gate.hold, 1, idempotency_key="order-7")
        second = await api.submit(gate.hold, 1, idempotency_key="order-7")
        async with api.worker():
            assert await second.result(TIMEOUT_S) == 1
            assert first == second == await api.submit(gate.hold, 1, idempotency_key="order-7")
            assert await result_of(api.submit(gate.hold, 4, idempotency_key="order-8")) == 4
            assert await result_of(api.submit(echo, 5, idempotency_key="order-7")) == 5
        assert gate.started == [1, 4]


async def test_idempotency_key_expires(open_api):
    async def is_free():
        return await api.submit(echo, idempotency_key="order-7") != first

    async with open_api(echo, idempotency_ttl_s=0.1) as api, api.worker():
        first = await api.submit(echo, idempotency_key="order-7")
        await eventually(is_free, "the key expired")


# -- cancellation and status


async def test_cancel_stops_a_running_task(open_api, gate):
    async with open_api(gate.hold, echo) as api, api.worker():
        handle = await api.submit(gate.hold, "running")
        await gate.wait_started()
        reply = await handle.cancel()
        assert (reply.state, reply.found, reply.note) == ("cancelled", "running", "")
        assert reply.worker.startswith(f"{NODE}/")
        await error_of(handle, TaskCancelled)
        assert await result_of(api.submit(echo, "next")) == "next"
        assert gate.exited == ["running"]


@pytest.mark.real_time
async def test_cancel_reports_that_a_thread_keeps_running(open_api, gate):
    async with open_api(gate.block) as api, api.worker():
        handle = await api.submit(gate.block)
        await gate.wait_started()
        reply = await handle.cancel()
        gate.open()
        assert (reply.state, reply.found, reply.note) == ("cancelled", "running", THREAD)
        await error_of(handle, TaskCancelled)


async def test_task_cancelled_while_waiting_for_a_worker_slot_never_runs(open_api, gate):
    async with open_api(gate.hold) as api, api.worker():
        _, handle, last = [await api.submit(gate.hold, data) for data in ("first", "cancelled", "last")]
        await gate.wait_started()
        await wait_offered(api, handle, others=1)
        assert (await handle.cancel()).found == ("waiting" if api.prefetches else "not held")
        gate.open()
        await last.result(TIMEOUT_S)
        assert gate.started == ["first", "last"]


async def test_cancelled_queued_and_delayed_tasks_never_run(open_api, gate):
    async def cancel(handle):
        assert (await handle.cancel()).found == "not held"
        await error_of(handle, TaskCancelled)

    async with open_api(gate.hold) as api:
        handles = [await api.submit(gate.hold), await api.submit(gate.hold, delay_s=1)]
        async with anyio.create_task_group() as group:  # Each call may wait a second for a worker's reply.
            for handle in handles:
                group.start_soon(cancel, handle)
        async with api.worker():
            for handle in handles:
                await api.recorder.wait_for(TaskFinished, task_id=handle, state="cancelled", timeout=TIMEOUT_S)
        assert not gate.started


async def test_cancel_does_not_change_the_result_of_a_finished_task(open_api):
    async with open_api(echo) as api, api.worker():
        handle = await api.submit(echo, 7)
        await handle.result(TIMEOUT_S)
        assert (await handle.cancel()).state == "succeeded"
        assert await handle.result(TIMEOUT_S) == 7


async def test_status_reports_progress_until_the_task_finishes(open_api, gate):
    async def report(run):
        run.progress(0.25, "page 1 of 4")
        with pytest.raises(ValueError, match="25"):
            run.progress(25)
        await gate.hold(run)

    async def has_progress():
        return (await handle.status()).progress is not None

    async with open_api(report) as api, api.worker():
        handle, updates = await api.submit(report), []
        await eventually(has_progress, "the stored progress")
        async for status in handle.progress():
            updates.append((status.state, status.progress, status.note))
            assert (status.name, status.attempts) == (api.names[report], 1)
            gate.open()
        assert updates == [("running", 0.25, "page 1 of 4"), ("succeeded", None, "")]


# -- shutdown and outages


async def test_drain_finishes_running_tasks_and_requeues_the_rest(open_api, gate):
    async def open_gate_during_drain():
        if api.prefetches:
            await api.recorder.wait_for(TaskRequeued, task_id=waiting, timeout=TIMEOUT_S)
        else:
            # A drain cancels the consumers of the empty queues.
            await api.wait_queues(lambda queues: not all(queue.consumers for queue in queues), "the drain")
        gate.open()

    async with open_api(gate.hold) as api:
        async with anyio.create_task_group() as group, api.worker():
            running, waiting = [await api.submit(gate.hold, data) for data in ("running", "waiting")]
            await gate.wait_started()
            await wait_offered(api, waiting)
            group.start_soon(open_gate_during_drain)
        assert await running.result(TIMEOUT_S) == "running"
        assert gate.started == ["running"]
        async with api.worker():
            assert await waiting.result(TIMEOUT_S) == "waiting"


async def test_drain_timeout_requeues_without_counting_an_attempt(open_api, gate):
    async with open_api(gate.hold) as api:
        async with api.worker(drain_s=0.05):
            handles = [await api.submit(gate.hold, data) for data in ("slow", "waiting")]
            await gate.wait_started()
        gate.open()
        async with api.worker():
            outcomes = [await handle.outcome(TIMEOUT_S) for handle in handles]
        assert [(outcome.state, outcome.attempts) for outcome in outcomes] == [("succeeded", 1)] * 2
        assert sorted(gate.started) == ["slow", "slow", "waiting"]


async def test_submit_fails_during_a_broker_outage_and_succeeds_afterward(open_api):
    async def round_trip():
        with suppress(BusUnavailable):
            return await result_of(api.submit(echo, True))

    async with open_api(echo, publish_timeout_s=0.2) as api, api.worker():
        api.backend.down()
        with pytest.raises(BusUnavailable) as raised:
            await api.submit(echo)
        assert raised.value.unsent is not None
        api.backend.up()
        await eventually(round_trip, "client and worker reconnected")


async def test_store_outage_rejects_only_tasks_with_idempotency_keys(open_api, gate):
    gate.open()
    async with open_api(gate.hold, echo) as api, api.worker():
        await result_of(api.submit(echo))
        api.set_store_available(False)
        with pytest.raises(StoreUnavailable):
            await api.submit(gate.hold, "rejected", idempotency_key="key")
        await api.submit(gate.hold, "plain")
        await gate.wait_started()
        api.set_store_available(True)
        await api.submit(gate.hold, "recovered", idempotency_key="key")
        await gate.wait_started(2)
        assert gate.started == ["plain", "recovered"]
