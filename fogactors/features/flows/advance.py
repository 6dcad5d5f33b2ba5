"""Advance a flow by publishing the steps and error handlers that are ready, or by recording the flow's outcome.

The submitter advances a flow after adding steps, and an executor advances it after a step finishes. The store also
marks a flow as due when it needs to be advanced, and the reaper advances all due flows. This allows a flow to recover
from a crash at any of these points:

- After a step's result is recorded: the flow is already marked as due.
- After steps are claimed: they are claimed again after `Timings.flow_lease_s`.
- After steps are published: they are claimed again in the same way, unless they have finished. The duplicates have the
  same IDs, so each step still has one result. Error handlers are claimed and published in the same way.
- After the flow's result is recorded: the flow becomes due again after `Timings.flow_lease_s`, and is then closed.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

import anyio
from msgspec import Raw
from msgspec.structs import asdict, replace

from fogactors.bus.base import Message, Publishes
from fogactors.errors import BusError, FlowNotResumable, FogError, MessageTooLarge, StoreError, WireError
from fogactors.features.flows.events import FlowDelayed, FlowLost
from fogactors.features.flows.loss import LOST, finish_if_lost
from fogactors.features.flows.model import (
    START,
    FlowHead,
    FlowState,
    FlowWork,
    HandlerRun,
    ReadyStep,
    ResultPage,
    Resumption,
    WindowTurn,
)
from fogactors.features.flows.results import FlowFailure, FlowOutcome, error_of
from fogactors.features.flows.store import FlowStore
from fogactors.store import Store
from fogactors.store.breaker import is_corrupt
from fogactors.tasks.history import HistoryWriter
from fogactors.util.timings import Timings
from fogactors.wire.calls import from_json, to_json
from fogactors.wire.codec import decode, encode
from fogactors.wire.exceptions import error_info
from fogactors.wire.messages import ErrorInfo, TaskMessage, TaskResult, initial_hops
from fogactors.wire.topology import TASK_QUEUES, TASKS, WORK_PREFIX
lazy from fogactors.tasks.executor.config import ExecutorConfig

PUBLISH_S: Final = 5.0
_ABANDONED: Final = ErrorInfo(
    type="PartiallySubmitted", message="the submitter stopped before the flow was complete; submit it again"
)


@dataclass(frozen=True, slots=True)
class Advancer:
    """A client that advances flows. Any number of advancers can work on the same flow concurrently.

    Args:
        bus: The connection on which steps are published.
        store: The store client.
        now: A function that returns the current time.
        result_ttl_s: How long a finished flow and its result are kept, in seconds.
        worker: The name of this advancer in log events.
        emit: A function that receives log events.
        history: The writer for history records. The flow is recorded as the parent of its steps.
        timings: Internal timeouts and intervals.
        failed_ttl_s: The limit in seconds on how long a failed flow is kept so that it can be resumed, or 0 for none.
    """

    bus: Publishes
    store: Store
    now: Callable[[], datetime]
    result_ttl_s: float
    worker: str
    emit: Callable[[FlowDelayed | FlowLost], None]
    history: HistoryWriter | None
    timings: Timings
    failed_ttl_s: float = 0.0

    @classmethod
    def of(
        cls,
        bus: Publishes,
        store: Store,
        config: ExecutorConfig,
        emit: Callable[[object], None],
        history: HistoryWriter | None,
        failed_ttl_s: float,
    ) -> Advancer:
        """Create the advancer of an executor or a reaper."""
        ttl_s = config.result_ttl_s
        return cls(bus, store, config.now, ttl_s, config.worker, emit, history, config.timings, failed_ttl_s)

    @property
    def flows(self) -> FlowStore:
        return FlowStore(self.store)

    async def advance(
        self,
        flow_id: str,
        turn: WindowTurn | None = None,
        *,
        taken: FlowWork | None = None,
        is_cancelled: bool = False,
        has_step: bool = False,
    ) -> int | None:
        """Perform a flow's pending work, and return the number of its steps that are in flight.

        Pass `taken` if another script has already taken the first page of that work.

        If an error occurs, log it and return `None`. The flow will become due again later.

        If the store has lost the flow, it is recorded as failed, or as cancelled if `is_cancelled` is true. Pass
        `has_step=True` if the caller has received one of the flow's steps, which proves that the flow existed.
        """
        try:
            if not self.store.clock.is_shared:
                await self.store.read_clock()
            published = 0
            window = self.timings.flow_window
            while True:
                work = taken or await self.flows.take(flow_id, window, self.timings.flow_lease_s, turn)
                taken = None
                turn = None
                if work.is_finished:
                    has_handlers = await self._finish(flow_id, work)
                    if has_handlers:
                        continue
                elif work.handlers:
                    await self._publish_handlers(flow_id, work.handlers)
                elif work.steps:
                    await self._publish_all(flow_id, work.steps)
                elif not work.in_flight:
                    await finish_if_lost(
                        self.store,
                        flow_id,
                        self.now(),
                        self.result_ttl_s,
                        self.worker,
                        self.emit,
                        is_cancelled=is_cancelled,
                        has_step=has_step,
                    )
                published += len(work.steps)
                # Stop after publishing one window, so that the caller does not keep serving a fast flow. The flow
                # remains due, and the executors that run those steps will continue to advance it.
                if not work.has_more or published >= window:
                    return work.in_flight
        except Exception as error:  # A corrupt flow can raise any exception, which must not affect other flows.
            if is_corrupt(error):
                await self._fail_corrupt(flow_id, error)
            else:
                text = str(error) if isinstance(error, FogError) else repr(error)
                self.emit(FlowDelayed(at=self.now(), worker=self.worker, flow_id=flow_id, error=text))
            return None

    async def resume(self, flow_id: str) -> bool:
        """Resume a failed flow, as `FlowHandle.resume` does."""
        reply = await self._resume(flow_id)
        if reply == "gone":
            raise FlowNotResumable(
                f"cannot resume flow {flow_id}: it has expired or was evicted from the store, or it never existed; "
                "submit it again, or run `fogactors dlq list` to find the dead letters of its failed steps"
            )
        if reply == "incomplete":
            raise FlowNotResumable(
                f"cannot resume flow {flow_id}: it was not submitted completely, its data is corrupt, or an earlier "
                "version of fogactors handled its failure; submit it again"
            )
        return reply == "resumed"

    async def replay(self, flow_id: str, number: int, message: bytes, generation: int) -> Resumption:
        """Resume a flow because a failed step is replayed. `message` is the replay, whose arguments may be edited.

        The flow runs the step if the reply is `resumed` or `unchanged`. Raises `StoreError`.
        """
        await self.flows.edit(flow_id, number, generation - 1, message)
        return await self._resume(flow_id, number, generation)

    async def _resume(self, flow_id: str, number: int = START, generation: int = 0) -> Resumption:
        reply = await self.flows.resume(flow_id, number, generation)
        if reply == "resumed" and self.history is not None:
            with suppress(StoreError):
                state = await self.flows.state(flow_id)
                if state is not None:
                    flow = as_task(state.head, state.generation)
                    self.history.add(flow, None, "running", self.now(), flow.created)
        if reply in ("resumed", "unchanged"):
            await self.advance(flow_id)
        return reply

    async def _fail_corrupt(self, flow_id: str, error: Exception) -> None:
        info = replace(LOST, message=f"the flow's data in the store is corrupt: {error}")
        self.emit(FlowLost(at=self.now(), worker=self.worker, flow_id=flow_id, error=info.message))
        result = TaskResult(task_id=flow_id, name="", state="failed", error=info, finished=self.now())
        try:
            result.generation = await self.flows.generation(flow_id, START)
            await self.store.record(result, ttl_s=self.result_ttl_s)
        except StoreError as failure:
            if not is_corrupt(failure):  # The script stores the result before it reaches the corrupt data.
                return
        with suppress(StoreError):
            await self.flows.close(flow_id, self.result_ttl_s)

    async def _publish_all(self, flow_id: str, steps: Sequence[ReadyStep]) -> None:
        now = self.now()
        published: list[int] = []
        errors: dict[int, FogError] = {}

        async def publish(position: int, step: ReadyStep) -> None:
            try:
                # Give each step a distinct timestamp, because tasks waiting for a permit are ordered by creation time.
                created = now + timedelta(microseconds=position)
                await self._publish(_task_of(step, created, self.store.clock.offset))
                published.append(step.number)
            except (BusError, WireError) as error:
                errors[step.number] = error

        async with anyio.create_task_group() as group:
            for position, step in enumerate(steps):
                group.start_soon(publish, position, step)
        if published:
            await self.flows.confirm(flow_id, published)

        for number, error in errors.items():
            if not isinstance(error, (MessageTooLarge, WireError)):  # These errors are permanent and fail the step.
                raise error
            step_id = f"{flow_id}.{number}"
            info = error_info(error)
            failed = TaskResult(task_id=step_id, name="", state="failed", error=info, finished=now)
            failed.generation = next(step.generation for step in steps if step.number == number)
            await self.store.record(failed, ttl_s=self.result_ttl_s)

    async def _publish_handlers(self, flow_id: str, runs: Sequence[HandlerRun]) -> None:
        now = self.now()
        done: list[str] = []
        errors: list[FogError] = []

        async def publish(name: str, task: TaskMessage) -> None:
            try:
                await self._publish(task)
            except MessageTooLarge as error:  # This error is permanent, and must not keep the flow from finishing.
                done.append(name)
                errors.append(MessageTooLarge(f"handler {task.name} will not run: {error}"))
            except BusError as error:
                errors.append(error)
            else:
                done.append(name)

        tasks = {run.name: _handler_of(flow_id, run, now, self.store.clock.offset) for run in runs}
        async with anyio.create_task_group() as group:
            for name, task in tasks.items():
                group.start_soon(publish, name, task)
        if done:
            await self.flows.confirm_handlers(flow_id, done)
        for error in errors:
            if not isinstance(error, MessageTooLarge):
                raise error
            self.emit(FlowDelayed(at=now, worker=self.worker, flow_id=flow_id, error=str(error)))

    async def _publish(self, task: TaskMessage) -> None:
        # The exchange is not stored with the step. Otherwise, a submitter could use the reaper's permissions to publish
        # to any exchange.
        queue = task.origin or ""
        if queue.startswith(WORK_PREFIX):
            exchange = TASK_QUEUES
            key = queue
        else:
            exchange = TASKS
            key = queue.removeprefix("tasks.")
        message = Message(encode(task), type="task", correlation_id=task.correlation_id)
        await self.bus.publish(exchange, key, message, mandatory=True, timeout=PUBLISH_S)
        if self.history is not None:
            self.history.add(task, queue, "queued", task.created)

    async def _finish(self, flow_id: str, work: FlowWork) -> bool:
        """Record the result of a finished flow, and close it. Return true if it must publish handlers first."""
        state = work.state
        if state is None or state.end is None:
            return False
        result = _result_of(state, state.end, work.last_results, self.now())
        is_new = await self.store.record(result, ttl_s=self.result_ttl_s) == "recorded"
        if self.history is not None and (is_new or state.end == START):
            flow = as_task(state.head, state.generation)
            # Record the value only under the last step. The console redacts values by task name, so a copy recorded
            # under the flow would not be redacted.
            self.history.add(flow, None, result.state, result.finished, flow.created, error=result.error)
        ttl_s = result.result_ttl or self.result_ttl_s
        return await self.flows.close(flow_id, ttl_s, state.generation, self.failed_ttl_s)


def as_task(head: FlowHead, generation: int = 0) -> TaskMessage:
    """Represent a flow as a task message, for the history and for traces."""
    return TaskMessage(**asdict(head), generation=generation)


def failure_of(head: FlowHead, error: ErrorInfo, now: datetime) -> TaskResult:
    """Build the `TaskResult` for a failed flow."""
    return TaskResult(
        task_id=head.id,
        name=head.name,
        state="failed",
        error=error,
        created=head.created,
        finished=now,
        correlation_id=head.correlation_id,
        traceparent=head.traceparent,
        result_ttl=head.result_ttl,
    )


def _result_of(state: FlowState, end: int, page: ResultPage | None, now: datetime) -> TaskResult:
    """Build the result of a flow that the node `end` has finished. `page` has the results of that node."""
    result = replace(failure_of(state.head, _ABANDONED, now), generation=state.generation)
    last = page.items[0] if page is not None else None
    if end < START:
        note = "the results of a gather are kept with its flow; read them with service.flow(id).result()"
        return replace(result, state="succeeded", error=None, code="gathered", note=note)
    if not isinstance(last, TaskResult):
        return result

    if end == START or last.state == "succeeded":
        result = replace(result, state=last.state, error=last.error, value=last.value, note=last.note)
        result.skipped = last.skipped
        result.code = last.code
        result.see = last.see
    elif last.code == "flow_cancelled":
        result = replace(result, state="cancelled", error=None)
    else:
        result = replace(result, error=error_of(last))

    if result.state == "succeeded":  # The last step may be in a returned flow that is newer than the head.
        result.result_ttl = state.head.result_ttl or last.result_ttl
    return result


def _handler_of(flow_id: str, run: HandlerRun, now: datetime, clock_offset: float | None) -> TaskMessage:
    """Return the task message for a run of a handler.

    The handler is an ordinary task with a separate ID, so it runs even though the flow has finished.
    """
    task = _task_of(ReadyStep(START, run.task, run.is_repeat), now, clock_offset)
    task.not_before = task.not_before or now  # As after a gather, only one of several duplicates can start.
    if task.parameter is not None:
        argument = _flow_outcome(flow_id, run) if run.is_finish else _flow_failure(flow_id, run)
        args = from_json(task.args, dict[str, Raw])
        task.args = Raw(to_json(args | {task.parameter: argument}))
    kind = "finish" if run.is_finish else "error"
    return replace(task, id=f"{flow_id}.{kind}{run.name}", after=None, parameter=None, is_optional=False)


def _flow_outcome(flow_id: str, run: HandlerRun) -> FlowOutcome:
    """Return the argument for a run of a finish handler."""
    result = decode(run.failure, TaskResult)
    if result.state in ("succeeded", "cancelled"):
        return FlowOutcome(flow_id=flow_id, state=result.state)
    return FlowOutcome(flow_id=flow_id, state="failed", error=error_of(result))


def _flow_failure(flow_id: str, run: HandlerRun) -> FlowFailure:
    """Return the argument for a run of an error handler."""
    if not run.failure:
        return FlowFailure(flow_id=flow_id, error=_ABANDONED)
    result = decode(run.failure, TaskResult)
    error = error_of(result) or _ABANDONED
    if result.task_id in ("", flow_id):  # The flow itself has failed.
        return FlowFailure(flow_id=flow_id, state=result.state, error=error)
    return FlowFailure(flow_id=flow_id, step_id=result.task_id, name=result.name, state=result.state, error=error)


def _task_of(step: ReadyStep, now: datetime, clock_offset: float | None) -> TaskMessage:
    """Return the task message for a step, with its delay and deadline measured from `now`.

    The message is published immediately, and the executor enforces the delay.
    """
    task = decode(bytes(step.task), TaskMessage)
    if step.generation > task.flow_generation:
        _start_over(task, step.generation)
    was_deferred = task.sequence is not None
    task.sequence = step.sequence or None
    if was_deferred:  # The times were set when the step was first published.
        return task

    if task.deadline is not None:
        task.deadline += now - task.created
    if task.wait_s:
        task.not_before = now + timedelta(seconds=task.wait_s)
    elif task.after is not None and task.after < START:
        # Give each duplicate message a different start time, so that only one of them can start (see `AttemptStart`).
        # This prevents the step that follows a `gather` from running twice.
        if task.not_before is None:
            task.not_before = now
        else:
            task.not_before += timedelta(microseconds=now.microsecond)
    task.created = now
    task.clock_offset = clock_offset
    task.hops = initial_hops(may_be_duplicate=step.is_repeat)
    return task


def _start_over(task: TaskMessage, generation: int) -> None:
    """Reset the message of a step whose flow was resumed."""
    if task.may_be_duplicate:  # This is a copy of a published message, and its delay has already elapsed.
        task.not_before = None
        task.wait_s = None
        task.deadline = None
    task.generation = generation
    task.flow_generation = generation
    task.attempt = 1
    task.crashes = 0
    task.unknown_s = 0.0
    task.sequence = None
