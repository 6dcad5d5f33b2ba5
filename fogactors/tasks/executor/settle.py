"""The steps after an attempt: store the result or publish a retry or dead letter, and only then acknowledge.

This order is what makes tasks durable. After a crash between two steps, the broker redelivers the task. The task may
then run twice, but it is never lost, and only one result is recorded.

| Outcome | Steps |
|---|---|
| `Succeeded`, `Cancelled` | Store the result, publish it to the feed, acknowledge |
| `RetryLater` | Publish the next attempt to `retry.<seconds>`, acknowledge |
| `FailedPermanently` | Publish to `dlx`, store the result, publish it to the feed, acknowledge |
| `Crashed` | Requeue, leaving the attempt registered so that it counts as a crash |
| `Returned` | Requeue without counting a delivery; before RabbitMQ 4.3, publish a copy and acknowledge |
| `Duplicate`, `Moved`, `Recorded` | Acknowledge |
| Any other | Publish a copy, acknowledge |

A task with `discard_expired` is not published to `dlx` if it has expired.

A feature may store a delayed task itself instead of using a delay queue (see `ExecutorHooks.defer`).
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, assert_never

from fogactors.bus.base import UNCOUNTED_REQUEUE, Bus, Delivery, Message, fits_property
from fogactors.bus.consuming import retry_publish
from fogactors.errors import (
    AccessRefused,
    BusError,
    ChildCrashed,
    QueueFull,
    StoreError,
    TaskArgumentError,
    TopologyMismatch,
    Unroutable,
)
from fogactors.store import Recorded as RecordReply
from fogactors.tasks.client.placements import PlacementClient
from fogactors.tasks.continuity import ContinuityGuard
from fogactors.tasks.deadletter import from_task, is_discarded, publish_dead_letter, result_of, unhandled
from fogactors.tasks.define.placement import Placement
from fogactors.tasks.define.retry import (
    MAX_DELAY_S,
    MIN_STEP_S,
    backoff_for_hops,
    reason_of,
    retry_traceback,
    step_for,
    unknown_delay_s,
    unmatched,
)
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.events import (
    DuplicateResult,
    MessageDeadLettered,
    MessageRetried,
    MessageUnknown,
    TaskFinished,
    TaskRequeued,
    TaskSuspended,
    WorkerCrashed,
)
from fogactors.tasks.executor.admission import now_of
from fogactors.tasks.executor.attempt import intercept_task
from fogactors.tasks.executor.crashes import RECYCLE_DELAY_S
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext
from fogactors.tasks.executor.outcomes import (
    Cancelled,
    Crashed,
    Duplicate,
    Early,
    FailedPermanently,
    Mismatch,
    Moved,
    NotRun,
    Outcome,
    Postponed,
    Recorded,
    Recycled,
    Rerouted,
    RetryLater,
    Returned,
    Succeeded,
    Suspended,
    TooLarge,
)
from fogactors.tasks.executor.passed_on import PassedOn
from fogactors.tasks.executor.preparation import check_deadline
from fogactors.tasks.executor.submissions import without_rerun
from fogactors.tasks.history import State, state_of
from fogactors.tasks.run.interception import report_unreadable
from fogactors.util.clock import loop_time
from fogactors.wire.codec import amend, encode
from fogactors.wire.exceptions import brief, error_info, traceback_of
from fogactors.wire.messages import UNSET_RETRY, DeadLetter, ErrorInfo, Reason, TaskMessage, TaskResult, TaskState
from fogactors.wire.topology import DLX, REPLIES, RESULTS, RESULTS_PENDING, RETRY_STEPS_S, retry_exchange

STEP_ARGS_BYTES: Final = 128 * 1024
"""The maximum size of the arguments in a flow member's dead letter. A gather's results may not fit in a message."""
RECHECK_DELAY_S: Final = 64.0
"""The maximum time for which a task is delayed on the evidence of the local clock alone, in seconds."""


class Settler:
    """The part of an executor that carries out `settle` instructions.

    Attributes:
        passed_on: The tasks that were republished for other workers.
    """

    def __init__(self, executor: ExecutorContext, routes: TaskRoutes) -> None:
        self.passed_on = PassedOn(executor.config.worker)
        self._bus = executor.bus
        self._store = executor.guarded
        self._continuity = ContinuityGuard(executor.store, executor.bus, executor.config.timings)
        self._stores_results = executor.store.is_shared
        self._crashes = executor.crashes
        self._routes = routes
        self._emit = executor.emit
        self._history = executor.history
        self._worker = executor.config.worker
        self._service = executor.config.scope or None
        self._config = executor.config
        self._placements = PlacementClient(executor.bus, executor.store, routes, executor.config.timings)

    async def close(self) -> None:
        await self._placements.close()

    async def settle(self, held: HeldTask, outcome: Outcome) -> bool:
        """Carry out an outcome. Return false if the broker did not accept a message that the outcome requires."""
        outcome = without_rerun(held, outcome)
        step = partial(self._settle, held, outcome)
        is_settled = await self._persist(held.delivery, step)
        # A stored task is not redelivered after a lost connection. The executor's drain timeout bounds this wait.
        while not is_settled and held.subscription.source.is_stored and not self._bus.is_open:
            await self._bus.wait_open()
            is_settled = await self._persist(held.delivery, step)
        if not is_settled:
            await self._requeue_as_crash(held)  # A task that can never be settled must not run forever.
        return is_settled

    async def settle_successes(
        self, batch: Sequence[tuple[HeldTask, Succeeded]], on_settled: Callable[[HeldTask], None]
    ) -> None:
        """Store the results of successful attempts in one request, and then acknowledge the deliveries.

        `on_settled` is not called for a task if the store rejected its result or already had one. Pass such a task to
        `settle`.
        """
        results: list[TaskResult] = []
        for held, outcome in batch:
            held.result = self._success(held, outcome)
            results.append(held.result)

        # A lost connection releases a registration, but the attempt's record must still expire with the result.
        registered = [
            result
            for (held, _), result in zip(batch, results, strict=True)
            if held.needs_preparation or self._crashes.is_registered(held)
        ]
        follow_ups = [(index, follow_up) for index, (held, _) in enumerate(batch) for follow_up in held.follow_ups]
        oldest, _ = batch[0]
        record = partial(self._store.record_new, results, registered, oldest.task.result_channel, follow_ups)
        unstored = await self._continuity.record(results, record)

        for index, (held, _) in enumerate(batch):
            if index not in unstored:
                self._announce_result(held, results[index])
                await held.delivery.ack(can_delay=self._stores_results)
                on_settled(held)

    async def reject(self, delivery: Delivery, dead_letter: DeadLetter, task: TaskMessage | None) -> None:
        """Dead-letter a message that no worker could run."""
        if task is None:
            await report_unreadable("task", dead_letter, delivery.queue)
        elif dead_letter.error is not None:
            interceptor = intercept_task(task, delivery.queue, None, is_started=False)
            if interceptor is not None:
                await interceptor.report(dead_letter.error, dead_letter.reason, is_final=True)

        if not await self._persist(delivery, partial(self._reject, delivery, dead_letter, task)):
            await delivery.requeue()

    def record_running(self, held_tasks: Iterable[HeldTask]) -> None:
        """Add a `running` record to the history for each new running task. Most short tasks never get one."""
        for held in held_tasks:
            if held.started is not None and held.finished is None and not held.is_in_history:
                held.is_in_history = True
                self._add_history(held, "running")

    async def _persist(self, delivery: Delivery, step: Callable[[], Awaitable[None]]) -> bool:
        """Call `step` to settle a delivery, and retry while the broker rejects the message that `step` publishes.

        If the step has not succeeded after `publish_timeout_s`, return false. The caller must then requeue the
        delivery. Any error other than a `BusError` would recur on the next worker, so the message becomes a dead
        letter.
        """
        try:
            try:
                await retry_publish(self._bus, step, self._config.publish_timeout_s)
            except BusError:
                raise
            except Exception as error:
                dead_letter = unhandled(delivery, error, self._config.now())
                await report_unreadable("task", dead_letter, delivery.queue)
                reject = partial(self._reject, delivery, dead_letter, None)
                await retry_publish(self._bus, reject, self._config.publish_timeout_s)
        except BusError:
            return False
        except Exception:
            await delivery.reject()  # The broker dead-letters the message, but the failure reason is lost.
        return True

    # -- outcomes

    async def _settle(self, held: HeldTask, outcome: Outcome) -> None:
        for hooks in held.hooks:
            await hooks.settling(held, outcome)

        # The cases that return settle the delivery themselves.
        match outcome:
            case Succeeded():
                # Reuse the result that was sent earlier, because the store may have saved it without replying.
                held.result = held.result or self._success(held, outcome)
                await self._record(held, held.result)
            case RetryLater():
                await self._retry_later(held, outcome)
            case FailedPermanently():
                await self._fail_permanently(held, outcome)
            case Cancelled():
                await self._cancel(held, outcome)
            case Duplicate():
                self._emit(DuplicateResult(**self._event_fields(held)))
            case Recorded() | Moved():
                pass
            case Crashed(error):
                await self._settle_crash(held, error)
                return
            case Returned(reason):
                await self._return(held, reason)
                return
            case NotRun() | Postponed() | Suspended() | Early() | Recycled():
                await self._postpone(held, outcome)
            case Rerouted(placement):
                await self._reroute(held, placement)
            case Mismatch() | TooLarge():
                await self._pass_on(held, outcome)
                return
            case _:
                assert_never(outcome)
        await held.delivery.ack()

    async def _postpone(self, held: HeldTask, outcome: NotRun | Postponed | Suspended | Early | Recycled) -> None:
        match outcome:
            case NotRun(reason):
                await self._requeue_copy(held, backoff_for_hops(held.task.hops))
                self._report_requeue(held, reason)
            case Postponed(delay_s):
                await self._requeue_copy(held, delay_s, unknown_s=0)
            case Suspended():
                await self._suspend(held, outcome)
            case Early(rest_s):
                await self._delay(held, rest_s)
            case Recycled():
                await self._recycle(held)

    async def _cancel(self, held: HeldTask, outcome: Cancelled) -> None:
        result = self._result(held, "cancelled")
        if outcome.with_flow:
            result.code = "flow_cancelled"
            result.note = "its flow was cancelled"
        elif outcome.may_resume:
            result.code = "flow_failed"
            result.note = "its flow had failed"
        elif outcome.is_replaced:
            result.code = "replaced"
            result.note = "it was replaced by a newer task (keep_latest or debounce_s)"

        is_duplicate = await self._write(result) == "duplicate"
        if is_duplicate and await self._store.earlier_outcome(held.task) != Cancelled():
            self._emit(DuplicateResult(**self._event_fields(held)))
        else:  # The caller of `cancel` may have stored the result, but it has not been published.
            self._announce_result(held, result)

    async def _retry_later(self, held: HeldTask, outcome: RetryLater) -> None:
        await _report(held, outcome.error, reason_of(outcome.error.type), is_final=False)

        clock = self._store.clock
        due = None
        if clock.is_shared:
            due = clock.now_for(held.task.clock_offset, self._config.now()) + timedelta(seconds=outcome.delay_s)
        changes = {
            "attempt": held.task.attempt + 1,
            "crashes": 0,
            "unknown_s": 0,
            "hops": held.task.hops + 1,
            "not_before": due,
            "wait_s": outcome.delay_s,
        }
        is_published = outcome.is_published
        if not is_published and outcome.delay_s < MIN_STEP_S:
            is_published = await self._try_publish_directly(held, changes)
        if not is_published:
            await self._publish_delayed(held, changes, outcome.delay_s)

        trace = retry_traceback(outcome.error, held.task.attempt)
        fields = held.message_event_fields(self._worker, self._config.now())
        fields["service"] = self._service
        error = brief(outcome.error)
        self._emit(
            MessageRetried(**fields, attempt=held.task.attempt, error=error, delay_s=outcome.delay_s, traceback=trace)
        )
        self._add_history(held, "retrying", outcome.error, self._config.now() + timedelta(seconds=outcome.delay_s))

    async def _fail_permanently(self, held: HeldTask, outcome: FailedPermanently) -> None:
        dead_letter = from_task(
            held.task, held.delivery, outcome.reason, outcome.error, attempts=held.attempts, at=self._config.now()
        )
        if held.task.parameter is not None and len(held.task.args) <= STEP_ARGS_BYTES:
            # The dead letter outlives the flow, so include the previous step's result in the arguments for a replay.
            dead_letter.body = amend(dead_letter.body, {"args": held.task.args}, dead_letter.content_type)
        if held.task.binary:  # The console reads the paths of the binary values from the dead letter.
            dead_letter.body = amend(dead_letter.body, {"binary": held.task.binary}, dead_letter.content_type)
        if not is_discarded(dead_letter, held.task):
            await self._dead_letter(dead_letter)
            await _report(held, outcome.error, outcome.reason, is_final=True)

        result = result_of(dead_letter, held.task)
        if result is not None:
            result.started = held.started
            await self._record(held, result)

    async def _reject(self, delivery: Delivery, dead_letter: DeadLetter, task: TaskMessage | None) -> None:
        await self._dead_letter(dead_letter)
        result = result_of(dead_letter, task)
        if result is not None and await self._write(result) == "recorded":
            reply_to = task.reply_to if task is not None else None
            announce(self._bus, result, reply_to, feed=self._config.feed)
            if task is not None and self._history is not None:
                self._history.add(task, delivery.queue, result.state, result.finished, error=result.error)
        await delivery.ack()

    async def _suspend(self, held: HeldTask, outcome: Suspended) -> None:
        """Let a feature keep a task that waits. If none can, poll through the delay queues."""
        self._crashes.release(held)
        poll_s = min(max(outcome.delay_s, MIN_STEP_S), backoff_for_hops(held.task.hops))
        await self._requeue_copy(held, poll_s, crashes=0, unknown_s=0, first_step=held.task.first_step)
        self._emit(TaskSuspended(**self._event_fields(held), note=outcome.note))
        self._add_history(held, "waiting")

    async def _settle_crash(self, held: HeldTask, error: str) -> None:
        await _report(held, ErrorInfo(type=ChildCrashed.__name__, message=error), "worker_lost", is_final=False)
        self._emit(WorkerCrashed(**self._event_fields(held), error=error))
        self._add_history(held, "crashed", ErrorInfo(type="WorkerCrashed", message=error))
        await self._requeue_as_crash(held)

    async def _recycle(self, held: HeldTask) -> None:
        # Check that the store accepts writes. A full store cannot register attempts, so it would wrongly report that
        # the task has never crashed.
        await self._store.probe()
        crashes = await self._crashes.count(held)
        delay_s = RECYCLE_DELAY_S if crashes is None else 0
        await self._requeue_copy(held, delay_s, crashes=crashes or held.task.crashes)

    async def _requeue_as_crash(self, held: HeldTask) -> None:
        await self._crashes.register_started(held)
        await held.delivery.requeue()

    async def _return(self, held: HeldTask, reason: str) -> None:
        self._crashes.release(held)
        if self._bus.version >= UNCOUNTED_REQUEUE or held.subscription.source.is_stored:
            await held.delivery.release()
        elif not held.subscription.is_closed:
            await self._requeue_copy(held, 0)
            await held.delivery.ack()
        if reason:
            self._report_requeue(held, reason, was_waiting=held.started is None)

    def _report_requeue(self, held: HeldTask, reason: str, *, was_waiting: bool = False) -> None:
        self._emit(TaskRequeued(**self._event_fields(held), reason=reason, was_waiting=was_waiting))
        if held.started is not None:
            self._add_history(held, "handed_back", ErrorInfo(type="HandedBack", message=reason))

    async def _delay(self, held: HeldTask, rest_s: float) -> None:
        if held.task.wait_s is None and not self._store.clock.is_shared:
            # The delay was measured on the local clock, which may be wrong. Let the next worker measure it again.
            await self._requeue_copy(held, min(rest_s, RECHECK_DELAY_S), wait_s=None)
            return

        due: dict[str, Any] = {"wait_s": min(rest_s, MAX_DELAY_S)}
        # Set an absolute start time, so that time spent waiting for space in a full queue does not extend the delay.
        if held.task.not_before is None and self._store.clock.is_shared:
            due["not_before"] = now_of(held.task, self._config.now(), self._store.clock) + timedelta(seconds=rest_s)
        await self._requeue_copy(held, rest_s, **due)

    async def _reroute(self, held: HeldTask, placement: Placement) -> None:
        """Publish a copy to a placement's queue. If that is not possible yet, try again after a delay."""
        task = held.task
        route = self._routes.route_for(held.subscription.source.priority, str(placement))
        changes = {
            "tier": str(placement),
            "origin": route.queue,
            "cpu": task.cpu,
            "memory_mb": task.memory_mb,
            "unset": task.unset & UNSET_RETRY,  # Workers with different definitions must not pass it back and forth.
            "offload": task.offload and not placement.label,
            "sequence": None,  # The number belongs to the window of the previous queue.
            "hops": task.hops + 1,
            "wait_s": 0 if task.not_before else None,
        }
        try:
            await self._placements.prepare(str(placement))
            await self._publish(route.exchange, route.key, _copy(held, changes, held.delivery.priority))
        except (AccessRefused, QueueFull, StoreError, TopologyMismatch, Unroutable) as error:
            await self._postpone(held, NotRun(f"it cannot be moved to {route.queue}: {error}", may_have_run=False))

    async def _pass_on(self, held: HeldTask, outcome: Mismatch | TooLarge) -> None:
        """Republish a task for a worker that can run it, unless the task should stop waiting for such a worker."""
        now = self._config.now()
        final_outcome = await self._outcome_after_waiting(held, outcome, now)
        if final_outcome is not None:
            await self._settle(held, final_outcome)
            return

        if isinstance(outcome, TooLarge):
            delay_s = backoff_for_hops(held.task.hops)
            await self._requeue_copy(held, delay_s)
            self.passed_on.add(held, outcome.reason, delay_s, now, loop_time(), is_unknown=False)
        else:
            await self._pass_on_mismatch(held, outcome, now)
        await held.delivery.ack()

    async def _outcome_after_waiting(
        self, held: HeldTask, outcome: Mismatch | TooLarge, now: datetime
    ) -> Outcome | None:
        """Return the outcome of a task that must not be passed on again, or `None` if it may keep waiting."""
        task = held.task
        if held.may_have_run:
            earlier = await self._store.earlier_outcome(task)
            if earlier is not None:
                return earlier
        if expired := await check_deadline(now, self._store, self._crashes, held):
            return expired
        if isinstance(outcome, Mismatch) and task.unknown_s >= self._config.unknown_for_s:
            error = TaskArgumentError(unmatched(outcome.reason, task.unknown_s))
            return FailedPermanently("bad_arguments", error_info(error))
        return None

    async def _pass_on_mismatch(self, held: HeldTask, outcome: Mismatch, now: datetime) -> None:
        """Delay a mismatched task. Its message carries the sum of its delays, which is at most `unknown_for_s`."""
        task = held.task
        timeout_s = self._config.unknown_for_s
        if self.passed_on.is_new_name(task.name):
            fields = held.message_event_fields(self._worker, self._config.now())
            self._emit(MessageUnknown(**fields, timeout_s=timeout_s, mismatch=outcome.reason))

        backoff_s = unknown_delay_s(task.unknown_s)
        delay_s = min(backoff_s, timeout_s - task.unknown_s)
        await self._requeue_copy(held, delay_s, unknown_s=task.unknown_s + delay_s)

        reason = "it does not recognize this task"
        if outcome.reason:
            reason += f" with these arguments ({outcome.reason})"
        self.passed_on.add(held, reason, backoff_s, now, loop_time(), is_unknown=True)

    # -- storing and publishing

    def _add_history(
        self, held: HeldTask, state: State, error: ErrorInfo | None = None, retry_at: datetime | None = None
    ) -> None:
        if self._history is not None:
            at = held.finished or self._config.now()
            output = None if state == "running" else held.output
            self._history.add(
                held.task,
                held.delivery.queue,
                state,
                at,
                held.started,
                error=error,
                output=output,
                is_redelivered=bool(held.delivery.delivery_count),
                retry_at=retry_at,
            )

    async def _record(self, held: HeldTask, result: TaskResult) -> None:
        if await self._write(result) == "duplicate":
            self._emit(DuplicateResult(**self._event_fields(held)))
        else:
            self._announce_result(held, result)

    async def _write(self, result: TaskResult) -> RecordReply:
        recorded = await self._continuity.record([result], partial(self._store.record, result))
        if recorded is None:
            await self._publish(RESULTS, RESULTS_PENDING, Message(encode(result), type="result"))
            self._store.unrecorded += 1
        return recorded or "recorded"

    def _announce_result(self, held: HeldTask, result: TaskResult) -> None:
        task = held.task
        source = held.subscription.source
        run_s = (result.finished - held.started).total_seconds() if held.started else 0.0
        self._emit(
            TaskFinished(
                at=result.finished,
                worker=self._worker,
                task_id=task.id,
                name=task.name,
                service=self._service,
                queue_tier=source.tier,
                priority=source.priority,
                attempt=task.attempt,
                traceparent=task.traceparent,
                state=result.state,
                run_s=run_s,
            )
        )
        if self._history is not None:
            self._history.add(
                task,
                held.delivery.queue,
                state_of(result),
                result.finished,
                held.started,
                result.value,
                result.error,
                held.output,
                is_redelivered=bool(held.delivery.delivery_count),
            )
        if self._config.feed or task.reply_to:
            announce(self._bus, result, task.reply_to, feed=self._config.feed)

    async def _dead_letter(self, dead_letter: DeadLetter) -> None:
        dead_letter.worker = self._worker
        await publish_dead_letter(self._bus, DLX, dead_letter, timeout=self._config.publish_timeout_s)
        self._emit(dead_lettered(dead_letter, self._worker))

    async def _requeue_copy(self, held: HeldTask, delay_s: float, **changes: Any) -> None:
        """Publish a copy of the same attempt. Without a delay, the copy goes to the back of the task's queue."""
        # A copy starts with no delivery count on the broker and no record in the store, so it must carry the crash
        # count.
        if "crashes" not in changes:
            changes["crashes"] = await self._crashes.count(held) or held.task.crashes
        changes["hops"] = held.task.hops + 1
        if held.started is not None and held.task.deadline is not None:
            changes["deadline"] = None  # The task has met its deadline.

        wait_s = 0 if held.task.not_before else None
        if delay_s or not await self._try_publish_directly(held, {"wait_s": wait_s} | changes):
            await self._publish_delayed(held, changes, delay_s)

    async def _try_publish_directly(self, held: HeldTask, changes: dict[str, Any]) -> bool:
        """Publish a copy to the task's queue. Return false if it must pass through a delay queue instead."""
        if self._routes.declared:  # A worker may lack permission to publish to a custom exchange.
            return False
        message = _copy(held, changes, held.delivery.priority)
        try:
            await self._publish(*self._routes.to_queue(held.delivery.queue), message)
        except QueueFull:
            return False
        return True

    async def _publish_delayed(self, held: HeldTask, changes: dict[str, Any], delay_s: float) -> None:
        step = step_for(delay_s, RETRY_STEPS_S)
        for hooks in held.hooks:
            if await hooks.defer(held, changes, step):
                return
        # By default, the copy may start as soon as it leaves the delay queue.
        message = _copy(held, {"wait_s": step} | changes)
        await self._publish(retry_exchange(step), self._routes.retry_routing_key(held.delivery.queue), message)

    async def _publish(self, exchange: str, key: str, message: Message) -> None:
        await self._bus.publish(exchange, key, message, mandatory=True, timeout=self._config.publish_timeout_s)

    # -- building results and events

    def _result(self, held: HeldTask, state: TaskState) -> TaskResult:
        task = held.task
        return TaskResult(
            task_id=task.id,
            name=task.name,
            state=state,
            generation=task.generation,
            attempts=held.attempts,
            worker=self._worker,
            created=task.created,
            started=held.started,
            finished=held.finished or self._config.now(),
            correlation_id=task.correlation_id,
            traceparent=task.traceparent,
            submission=task.submission,
            result_ttl=task.result_ttl,
        )

    def _success(self, held: HeldTask, outcome: Succeeded) -> TaskResult:
        result = self._result(held, "succeeded")
        result.skipped = outcome.skipped
        result.note = outcome.note
        if not outcome.note:
            result.value = outcome.value
        if outcome.flow_id:
            result.code = "returned_flow"
            result.see = outcome.flow_id
        return result

    def _event_fields(self, held: HeldTask) -> dict[str, Any]:
        return held.event_fields(self._worker, self._config.now())


async def _report(held: HeldTask, error: ErrorInfo, reason: Reason, *, is_final: bool) -> None:
    """Pass a failure to the middleware, unless it has already received it."""
    if held.interceptor is None:
        held.interceptor = intercept_task(held.task, held.delivery.queue, held.definition, is_started=False)
    if held.interceptor is not None:
        await held.interceptor.report(error, reason, is_final=is_final)


def _copy(held: HeldTask, changes: dict[str, Any], level: int | None = None) -> Message:
    delivery = held.delivery
    if held.task.offload and (held.started is not None or delivery.delivery_count):
        changes = changes | {"offload": False}  # Its steps are in this store.
    return Message(
        amend(delivery.body, changes, delivery.content_type),
        type="task",
        content_type=delivery.content_type,
        correlation_id=held.task.correlation_id,
        priority=level,
    )


def dead_lettered(dead_letter: DeadLetter, worker: str) -> MessageDeadLettered:
    """Return the log event for a new dead letter."""
    return MessageDeadLettered(
        at=dead_letter.last,
        kind="task",
        message_id=dead_letter.task_id or "",
        name=dead_letter.name or "",
        worker=worker,
        queue=dead_letter.origin or "",
        traceparent=dead_letter.traceparent,
        reason=dead_letter.reason,
        error=brief(dead_letter.error),
        traceback=traceback_of(dead_letter.error),
    )


def announce(bus: Bus, result: TaskResult, reply_to: str | None, *, feed: bool = True) -> None:
    """Publish a result to the feed, and to the submitter if it requested a reply.

    This does not wait for a confirm, because a missing subscriber or a full feed must not delay the task.

    Args:
        bus: The broker connection.
        result: The task's result.
        reply_to: The routing key for the reply, or `None` if no reply was requested.
        feed: Whether to publish to the feed.
    """
    destinations: list[tuple[str, str]] = []
    if feed:
        kind = "success" if result.state == "succeeded" else "failed"
        destinations.append((RESULTS, f"results.{kind}.{result.name}"))
    if reply_to:
        destinations.append((REPLIES, reply_to))
    if not destinations:
        return

    message = Message(encode(result), type="result", correlation_id=result.correlation_id)
    for exchange, key in destinations:
        if fits_property(key):  # A task from another client may have a name or `reply_to` that is too long.
            bus.send(exchange, key, message)
