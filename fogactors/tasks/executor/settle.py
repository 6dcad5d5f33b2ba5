"""The steps after an attempt: store the result, publish a retry or a dead letter, and only then acknowledge.

The order is the guarantee. After a crash between two steps the broker delivers the task again: it may run twice, but it
is never lost, and it has one result.

| outcome of the attempt | steps |
|---|---|
| succeeded | store the result, send it to the feed, ack |
| failed, another attempt follows | publish to `retry.<seconds>`, ack |
| failed for good, expired, refused | publish to `dlx`, store the result, send it to the feed, ack |
| the worker process crashed | requeue; the store keeps the start of the attempt and so counts the crash |
| handed back | publish to `retry.1`, ack; no attempt is counted |
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import anyio
from msgspec import Struct

from fogactors.bus.base import Bus, Delivery, Message, fits_property
from fogactors.bus.consuming import retry_publish
from fogactors.calls import brief, error_info
from fogactors.errors import BusError, WorkerLost
from fogactors.messages import DeadLetter, ErrorInfo, TaskMessage, TaskResult, TaskState
from fogactors.store import UNCOUNTED, AttemptStart, Recorded
from fogactors.tasks.deadletter import DIED, from_task, publish_dead_letter, result_of, unhandled
from fogactors.tasks.events import (
    DuplicateResult,
    TaskDeadLettered,
    TaskFinished,
    TaskRequeued,
    TaskRetried,
    WorkerCrashed,
)
from fogactors.tasks.executor.attempt import (
    Cancelled,
    Crashed,
    FailedPermanently,
    Mismatch,
    NotRun,
    RetryLater,
    Succeeded,
)
from fogactors.tasks.executor.jobs import Job
from fogactors.tasks.executor.policy import Source
from fogactors.tasks.executor.store import GuardedStore
from fogactors.tasks.history import HistoryWriter, State
from fogactors.tasks.retry import MAX_DELAY_S, retry_traceback, step_for
from fogactors.tasks.tiers import Amount
from fogactors.wire.codec import amend, encode
from fogactors.wire.topology import DLX, REPLIES, RESULTS, RESULTS_PENDING, RETRY_STEPS_S, due_queue, retry_exchange

if TYPE_CHECKING:
    from fogactors.tasks.executor.intake import QueueSubscription
    from fogactors.tasks.task import TaskDef


CRASHES_ALLOWED: Final = 3
"""How often an attempt may crash its process. After one more crash the task is given up."""

RECHECK_CRASHES_S: Final = 1.0
"""The wait before the crashes are counted again and the task is given up for them."""

STEP_ARGS_BYTES: Final = 128 * 1024
"""The largest arguments that are copied into the dead letter of a flow's step. A gather may exceed any message."""

T = TypeVar("T")


class HeldTask(Struct, eq=False):
    """A task that an executor holds: delivered, and not settled yet.

    Attributes:
        source: the queue that it came from.
        amount: what it uses of the tier while it runs.
        since: when it was delivered, on the event loop's clock.
        woken: when it was last woken to ask for a permit, on the same clock.
        limit_s: its time limit, in seconds.
        started: when this attempt started; `None` while it waits.
        job: the asyncio task that runs its function; `None` before and after that.
        finished: when it ended.
        is_abandoned: whether its thread runs on after its time limit, and keeps its share.
        stopped: the outcome if the executor ends the attempt.
        mismatch: why its arguments do not match this worker's signature; empty if they do.
        looked_up: whether the store was asked about it, which registers the start of its attempt there.
        is_suspended: whether it runs, but has released its share to wait for another task.
        result: the result of its success, once it was offered to the store.
        is_in_history: whether the history says that it runs.
        is_settled: whether it was settled together with others.
        starts: the number that `Store.start_attempt` returned; `None` for a first delivery or an unavailable store.
    """

    task: TaskMessage
    definition: TaskDef[..., Any]
    delivery: Delivery
    subscription: QueueSubscription
    source: Source
    amount: Amount
    since: float
    limit_s: float
    started: datetime | None = None
    finished: datetime | None = None
    is_abandoned: bool = False
    job: Job | None = None
    stopped: Cancelled | Crashed | FailedPermanently | NotRun | Mismatch | None = None
    mismatch: str = ""
    looked_up: bool = False
    is_suspended: bool = False
    result: TaskResult | None = None
    is_in_history: bool = False
    is_settled: bool = False
    starts: int | None = None
    woken: float | None = None

    @property
    def crashes(self) -> int:
        """The number of processes that crashed during this attempt, as far as is known.

        The store knows which starts were released by a process that survived. If it does not answer, each failed
        delivery counts as a crash, but never enough of them to give the task up: the broker cannot tell a crash from a
        lost connection. Without a store the broker's count is all there is.
        """
        if self.starts == UNCOUNTED:
            return failed_deliveries(self.task, self.delivery)
        if not self.starts:
            return min(failed_deliveries(self.task, self.delivery), CRASHES_ALLOWED)
        # The first delivery was fresh, so its start was not counted in the store.
        uncounted = self.task.attempt == 1 and self.task.hops == 0 and not is_delayed(self.task)
        return self.task.crashes + uncounted + self.starts - 1


def is_delayed(task: TaskMessage) -> bool:
    """Return whether a task has a start time, so that it may have arrived early."""
    return task.not_before is not None or bool(task.wait_s)


def failed_deliveries(task: TaskMessage, delivery: Delivery) -> int:
    """Return the crashes known when a task was published, plus the failed deliveries that the broker counts since.

    The broker also counts deliveries that ended with a lost connection. RabbitMQ 4.0 counts every delivery that was not
    acknowledged.
    """
    return task.crashes + (delivery.delivery_count or 0)


class Settler:
    """The part of an executor that settles deliveries.

    Args:
        bus: publishes retries, dead letters and results.
        store: keeps results and counts starts.
        worker: the executor's name in results and events.
        emit: takes log events.
        now: returns the time of day, in UTC.
        publish_timeout_s: seconds for one publish.
        retry_routing_key: returns the key with which a delayed message gets back to a queue.
        feed: whether results are also published to the feed.
        history: gets a record of each attempt; `None`: there is no history.
    """

    def __init__(
        self,
        bus: Bus,
        store: GuardedStore,
        *,
        worker: str,
        emit: Callable[[object], None],
        now: Callable[[], datetime],
        publish_timeout_s: float,
        retry_routing_key: Callable[[str], str] = due_queue,
        feed: bool = True,
        history: HistoryWriter | None = None,
    ) -> None:
        self._bus = bus
        self.store = store
        self._worker = worker
        self._emit = emit
        self._now = now
        self._publish_timeout_s = publish_timeout_s
        self._retry_routing_key = retry_routing_key
        self._feed = feed
        self._history = history
        self._started: dict[HeldTask, AttemptStart] = {}
        """The starts in the store of the tasks that this executor holds."""

    async def retry_until_published(self, delivery: Delivery, step: Callable[[], Awaitable[T]]) -> T | None:
        """Run a step that settles a delivery, and repeat it while the broker refuses its publish.

        After `publish_timeout_s` the delivery is requeued, which counts as a failed one, and the result is `None`.
        Requeued at once, a task would meet the same refusal again and be given up within a tenth of a second.

        If the step raises anything else than a `BusError`, it would do so at the next executor too. Then the message
        becomes a dead letter.
        """
        try:
            try:
                return await retry_publish(self._bus, step, self._publish_timeout_s)
            except BusError:
                raise
            except Exception as error:
                self._keep_start(delivery)
                reject = partial(self.reject, delivery, unhandled(delivery, error, self._now()), None)
            await retry_publish(self._bus, reject, self._publish_timeout_s)
        except BusError:
            # Without a connection, the requeue does nothing and the broker redelivers the task. With one, the start
            # stays in the store, so that a task that can never be settled does not run forever.
            if self._bus.is_open:
                self._keep_start(delivery)
            await delivery.requeue()
        except Exception:
            await delivery.reject()  # The broker dead-letters it, but without the reason.
        return None

    def _keep_start(self, delivery: Delivery) -> None:
        """Leave the start of a delivery in the store, where it counts as a crash."""
        self._started = {held: its for held, its in self._started.items() if held.delivery is not delivery}

    async def settle(
        self, held: HeldTask, outcome: Succeeded | Cancelled | RetryLater | FailedPermanently | Crashed | NotRun
    ) -> None:
        """Take the steps that follow an outcome. Raises `BusError`: then nothing is settled."""
        match outcome:
            case Succeeded():
                await self.succeeded(held, outcome)
            case Cancelled():
                await self.cancelled(held)
            case RetryLater():
                await self.retry_later(held, outcome)
            case FailedPermanently():
                await self.fail_permanently(held, outcome)
            case Crashed():
                await self.crashed(held, outcome)
            case NotRun(reason):
                await self.requeue(held, reason)

    async def succeeded(self, held: HeldTask, outcome: Succeeded) -> None:
        """Store the result of a task. Raises `BusError`."""
        # The same as in `succeeded_all`: the store may have taken it then, and only its answer was late.
        held.result = held.result or self._result(held, "succeeded", outcome)
        await self._record(held, held.result)
        await self._ack(held)

    async def succeeded_all(self, finished: Sequence[tuple[HeldTask, Succeeded]]) -> None:
        """Store the results of several tasks in one request, and acknowledge them.

        Of those that are not settled then the store has a result already, or did not take this one: they are to be
        settled alone. None of them may have been looked up.
        """
        results: list[TaskResult] = []
        for held, outcome in finished:
            held.result = self._result(held, "succeeded", outcome)
            results.append(held.result)
        others = await self.store.record_new(results)
        for at, (held, _) in enumerate(finished):
            if at not in others:
                self._announce_result(held, results[at])
                await held.delivery.ack()
                held.is_settled = True

    async def cancelled(self, held: HeldTask) -> None:
        """End a task as cancelled, unless it has another result. Raises `BusError`."""
        result = self._result(held, "cancelled")
        if await self._write(result) == "duplicate":
            known = await self.store.result(held.task)
            if known is None or known.state != "cancelled":
                return await self.duplicate(held)
        # The result was stored by the cancel itself, but nobody has published the end yet.
        self._announce_result(held, result)
        return await self._ack(held)

    async def retry_later(self, held: HeldTask, outcome: RetryLater) -> None:
        """Publish the next attempt of a task into a delay queue. Raises `BusError`."""
        due = self._now() + timedelta(seconds=outcome.delay_s)
        changes = {
            "attempt": held.task.attempt + 1,
            "crashes": 0,
            "unknown_s": 0,
            "hops": held.task.hops + 1,
            "not_before": due if self.store.clock.is_shared else None,
            "wait_s": outcome.delay_s,
        }
        await self._republish(held, changes, outcome.delay_s)
        trace = retry_traceback(outcome.error, held.task.attempt)
        fields = self._event_fields(held)
        self._emit(TaskRetried(**fields, error=brief(outcome.error), delay_s=outcome.delay_s, traceback=trace))
        self._add_history(held, "retrying", outcome.error)
        await self._ack(held)

    async def fail_permanently(self, held: HeldTask, outcome: FailedPermanently) -> None:
        """Publish a dead letter of a task, and store its failure. Raises `BusError`."""
        dead_letter = from_task(
            held.task, held.delivery, outcome.reason, outcome.error, attempts=_attempts(held), at=self._now()
        )
        if held.task.parameter is not None and len(held.task.args) <= STEP_ARGS_BYTES:
            # The letter of a step outlasts its flow, so a replay needs the result before it among the arguments.
            dead_letter.body = amend(dead_letter.body, {"args": held.task.args}, dead_letter.content_type)
        await self._dead_letter(dead_letter)
        result = result_of(dead_letter)
        if result is not None:
            result.started = held.started
            await self._record(held, result)
        await self._ack(held)

    async def reject(self, delivery: Delivery, dead_letter: DeadLetter, task: TaskMessage | None) -> None:
        """Dead-letter a message that cannot be run. Raises `BusError`."""
        await self._dead_letter(dead_letter)
        result = result_of(dead_letter)
        if result is not None and await self._write(result) == "recorded":
            announce(self._bus, result, task.reply_to if task is not None else None, feed=self._feed)
            if task is not None and self._history is not None:
                self._history.add(task, delivery.queue, result.state, result.finished, error=result.error)
        await delivery.ack()

    async def crashed(self, held: HeldTask, outcome: Crashed) -> None:
        """Requeue a task whose worker process crashed."""
        self._emit(WorkerCrashed(**self._event_fields(held), error=outcome.error))
        self._add_history(held, "crashed", ErrorInfo(type="WorkerCrashed", message=outcome.error))
        self._started.pop(held, None)  # the start stays in the store, where it counts as a crash
        await held.delivery.requeue()

    async def requeue(self, held: HeldTask, reason: str) -> None:
        """Hand a task back to the broker, without counting an attempt. Raises `BusError`."""
        await self._requeue_copy(held, float(RETRY_STEPS_S[0]))
        self._emit(TaskRequeued(**self._event_fields(held), reason=reason))
        if held.started is not None:
            self._add_history(held, "handed_back", ErrorInfo(type="HandedBack", message=reason))
        await self._ack(held)

    async def delay(self, held: HeldTask, rest_s: float) -> None:
        """Put a task that arrived early back into a delay queue. Raises `BusError`."""
        due: dict[str, Any] = {"wait_s": min(rest_s, MAX_DELAY_S)}
        if held.task.not_before is None and self.store.clock.is_shared:  # a full queue then delays it no further
            due["not_before"] = self._now() + timedelta(seconds=rest_s)
        await self._requeue_copy(held, rest_s, **due)
        await self._ack(held)

    async def postpone(self, held: HeldTask, wait_s: float) -> None:
        """Put a task that waits for a permit into a delay queue of at most `wait_s` seconds. Raises `BusError`."""
        await self._requeue_copy(held, wait_s, unknown_s=0)
        await self._ack(held)

    async def republish_unknown(self, held: HeldTask, wait_s: float) -> None:
        """Republish a task with an unknown name or signature, for an executor that knows it. Raises `BusError`."""
        await self._requeue_copy(held, wait_s, unknown_s=held.task.unknown_s + wait_s)
        await self._ack(held)

    async def settle_if_finished(self, held: HeldTask) -> bool:
        """Settle a task that must not run again, and return whether that was so. Raises `BusError`.

        It must not run if it has a result, if another delivery of it has come as far or further, or if it has crashed
        too many processes.
        """
        record = await self.store.result(held.task)
        if record is not None:
            await (self.cancelled if record.state == "cancelled" else self.duplicate)(held)
            return True
        start = self._started.setdefault(held, self.store.start_of(held.task))
        held.starts = await self.store.start_attempt(start, held.limit_s)
        if held.starts != 0 and held.crashes > CRASHES_ALLOWED:
            # An executor that has only lost its connection may be about to release its start.
            await anyio.sleep(RECHECK_CRASHES_S)
            held.starts = await self.store.start_attempt(start, held.limit_s)
        if held.starts == 0:
            await self.duplicate(held)
        elif held.crashes > CRASHES_ALLOWED:
            await self.fail_permanently(held, FailedPermanently("worker_lost", error_info(WorkerLost(DIED))))
        else:
            return False
        return True

    def has_start(self, held: HeldTask) -> bool:
        """Return whether a crash of this process would count for a task that was looked up."""
        return held in self._started

    async def release_starts(self, held_tasks: Iterable[HeldTask] | None = None) -> None:
        """Release the starts of unsettled tasks, by default of all, so that they do not count as crashes."""
        async with anyio.create_task_group() as group:
            for held in list(self._started if held_tasks is None else held_tasks):
                if (start := self._started.get(held)) is not None:
                    group.start_soon(self._release_start, held, start)

    async def _release_start(self, held: HeldTask, start: AttemptStart) -> None:
        await self.store.release_start(start)
        self._started.pop(held, None)  # only now, so that a cancelled release is tried again

    async def duplicate(self, held: HeldTask) -> None:
        """Acknowledge a delivery of a task that has already ended."""
        self._emit(DuplicateResult(**self._event_fields(held)))
        await self._ack(held)

    def record_running(self, held_tasks: Iterable[HeldTask]) -> None:
        """Write to the history that these tasks run, once for each. Short tasks have only the record of their end."""
        for held in held_tasks:
            if held.started is not None and held.finished is None and not held.is_in_history:
                held.is_in_history = True
                self._add_history(held, "running")

    # -- the steps

    def _add_history(self, held: HeldTask, state: State, error: ErrorInfo | None = None) -> None:
        if self._history is not None:
            at = held.finished or self._now()
            self._history.add(held.task, held.subscription.queue, state, at, held.started, error=error)

    async def _ack(self, held: HeldTask) -> None:
        self._started.pop(held, None)
        await held.delivery.ack()

    async def _record(self, held: HeldTask, result: TaskResult) -> None:
        if await self._write(result) == "duplicate":
            self._emit(DuplicateResult(**self._event_fields(held)))
        else:
            self._announce_result(held, result)

    async def _write(self, result: TaskResult) -> Recorded:
        recorded = await self.store.record(result)
        if recorded is None:
            await self._publish(RESULTS, RESULTS_PENDING, Message(encode(result), type="result"))
            self.store.unrecorded += 1
        return recorded or "recorded"

    def _announce_result(self, held: HeldTask, result: TaskResult) -> None:
        task = held.task
        self._emit(
            TaskFinished(
                at=result.finished,
                worker=self._worker,
                task_id=task.id,
                name=task.name,
                queue_tier=held.source.tier,
                priority=held.source.priority,
                attempt=task.attempt,
                traceparent=task.traceparent,
                state=result.state,
                run_s=(result.finished - held.started).total_seconds() if held.started else 0.0,
            )
        )
        if self._history is not None:
            queue = held.subscription.queue
            self._history.add(task, queue, result.state, result.finished, held.started, result.value, result.error)
        if self._feed or task.reply_to:
            announce(self._bus, result, task.reply_to, feed=self._feed)

    async def _dead_letter(self, dead_letter: DeadLetter) -> None:
        dead_letter.worker = self._worker
        await publish_dead_letter(self._bus, DLX, dead_letter, timeout=self._publish_timeout_s)
        self._emit(dead_lettered(dead_letter, self._worker))

    async def _requeue_copy(self, held: HeldTask, delay_s: float, **changes: Any) -> None:
        # The broker and the store count anew after a publish. Without the known crashes in the message, a task that
        # crashes its workers could be handed back for ever.
        known = held.crashes if held.starts else held.task.crashes
        await self._republish(held, {"hops": held.task.hops + 1, "crashes": known, **changes}, delay_s)

    async def _republish(self, held: HeldTask, changes: dict[str, Any], wait_s: float) -> None:
        delivery = held.delivery
        step = step_for(wait_s, RETRY_STEPS_S)
        # By default it may start as soon as it leaves the delay queue.
        body = amend(delivery.body, {"wait_s": step, **changes}, delivery.content_type)
        message = Message(
            body,
            type="task",
            content_type=delivery.content_type,
            correlation_id=held.task.correlation_id,
        )
        await self._publish(retry_exchange(step), self._retry_routing_key(delivery.queue), message)

    async def _publish(self, exchange: str, key: str, message: Message) -> None:
        await self._bus.publish(exchange, key, message, mandatory=True, timeout=self._publish_timeout_s)

    # -- data of results and events

    def _result(self, held: HeldTask, state: TaskState, done: Succeeded | None = None) -> TaskResult:
        task = held.task
        return TaskResult(
            task_id=task.id,
            name=task.name,
            state=state,
            generation=task.generation,
            value=None if done is None or done.note else done.value,
            note=done and done.note,
            attempts=_attempts(held),
            worker=self._worker,
            created=task.created,
            started=held.started,
            finished=held.finished or self._now(),
            correlation_id=task.correlation_id,
            traceparent=task.traceparent,
        )

    def _event_fields(self, held: HeldTask) -> dict[str, Any]:
        return event_fields(held, self._worker, self._now())


def event_fields(held: HeldTask, worker: str, at: datetime) -> dict[str, Any]:
    """Return the fields that every `TaskEvent` has."""
    return {
        "at": at,
        "worker": worker,
        "task_id": held.task.id,
        "name": held.task.name,
        "queue_tier": held.source.tier,
        "priority": held.source.priority,
        "attempt": held.task.attempt,
        "traceparent": held.task.traceparent,
    }


def dead_lettered(dead_letter: DeadLetter, worker: str) -> TaskDeadLettered:
    """Return the log event for a new dead letter."""
    return TaskDeadLettered(
        at=dead_letter.last,
        worker=worker,
        reason=dead_letter.reason,
        task_id=dead_letter.task_id or "",
        name=dead_letter.name or "",
        origin=dead_letter.origin or "",
        traceparent=dead_letter.traceparent,
        error=brief(dead_letter.error),
        traceback=dead_letter.error and dead_letter.error.traceback,
    )


def _attempts(held: HeldTask) -> int:
    """Return how often a task has run: the attempts in its message, this one included, and the crashed ones."""
    if held.started and not held.looked_up:  # a fresh delivery
        return held.task.attempt
    return held.task.attempt - (not held.started) + held.crashes


def announce(bus: Bus, result: TaskResult, reply_to: str | None, *, feed: bool = True) -> None:
    """Send a result to the feed, and to the submitter if it asked for a reply.

    Does not wait for the broker: a missing subscriber or a full feed must not keep a task from its end.

    Args:
        bus: where to publish.
        result: the result.
        reply_to: the routing key of the reply; `None`: nobody asked for one.
        feed: whether to publish to the feed.
    """
    kind = "success" if result.state == "succeeded" else "failed"
    ways = [(RESULTS, f"results.{kind}.{result.name}")] if feed else []
    if reply_to:
        ways.append((REPLIES, reply_to))
    if not ways:
        return
    message = Message(encode(result), type="result", correlation_id=result.correlation_id)
    for exchange, key in ways:
        if fits_property(key):  # the name or `reply_to` of another client's task may be too long
            bus.send(exchange, key, message)
