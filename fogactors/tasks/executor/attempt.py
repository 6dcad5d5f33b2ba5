"""Run one attempt of a task within its time limit, in the event loop, a thread or a child process.

An attempt binds the task's arguments, invokes its function, and classifies what the function returned or raised.

`Attempt.run` returns an outcome even if the task raises an exception, hangs or exits. If the executor cancels the
attempt, `run` either raises `CancelledError` or returns an outcome, depending on where the task was interrupted.
"""

import asyncio
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from msgspec import Raw
from msgspec.structs import replace

from fogactors.errors import (
    ChildCrashed,
    FogError,
    MemoryLimitExceeded,
    SoftTimeLimitExceeded,
    StartFailed,
    StepStoreUnavailable,
    StoreError,
    StoreFull,
    StoreUnreachable,
    TaskArgumentError,
    TaskDefinitionError,
    TaskResultError,
    TimeLimitExceeded,
)
from fogactors.payloads.backends import run_local
from fogactors.payloads.local import close_directory
from fogactors.payloads.references import find_references, has_references
from fogactors.tasks.define.context import AttemptInfo
from fogactors.tasks.define.devices import current_devices
from fogactors.tasks.define.retry import (
    Classified,
    LimitPause,
    Resubmitted,
    Skip,
    Suspend,
    classify,
    unwrap_step_outage,
)
from fogactors.tasks.define.task import Outline, TaskDef, Work
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorHooks
from fogactors.tasks.executor.outcomes import (
    AttemptOutcome,
    Crashed,
    FailedPermanently,
    Mismatch,
    NotRun,
    Postponed,
    RetryLater,
    Returned,
    Succeeded,
    Suspended,
)
from fogactors.tasks.executor.transfers import ResultUploader
from fogactors.tasks.run.generators import current_sink, exhaust, exhaust_blocking
from fogactors.tasks.run.interception import NO_RETRIES, Interceptor, intercept
from fogactors.tasks.run.invoke import TimeLimits, invoke
from fogactors.tasks.run.process.frames import DeliveryInfo, Done, Failed, Mismatched
from fogactors.tasks.run.process.pool import ProcessPool
from fogactors.tasks.run.threads import ThreadCall, ThreadPool
from fogactors.tasks.slot import TaskSlot, offloadable_task
from fogactors.util.stacks import coroutine_stack
from fogactors.util.tracing import join
from fogactors.wire.exceptions import MESSAGE_LIMIT, brief, error_info
from fogactors.wire.ids import node_of
from fogactors.wire.messages import ErrorInfo, TaskMessage
from fogactors.wire.secrets import handling
from fogactors.wire.topology import RETRY_STEPS_S

_NULL: Final = Raw(b"null")


def intercept_task(
    task: TaskMessage, queue: str, definition: TaskDef[..., Any] | None, *, is_started: bool
) -> Interceptor | None:
    """Return the interceptor for an attempt of a task, or `None` if there is no middleware."""
    policy = definition.settings.retry if definition else NO_RETRIES
    mode = definition.mode if definition else "async"
    return intercept(task, queue, policy, is_started=is_started, mode=mode, flow_id=_flow_id(task))


def _flow_id(task: TaskMessage) -> str | None:
    """Return the ID of the flow that a step or an error handler belongs to."""
    cause = task.causation_id
    if cause and task.id.startswith(f"{cause}.") and node_of(cause):
        return cause
    return None


async def _bind(task: TaskMessage, definition: TaskDef[..., Any]) -> Callable[[], Any]:
    """Decode a task's arguments, and return its function with the arguments applied."""
    if has_references(task.args):  # Decoding a large value must not block the event loop.
        size = sum(reference.size for reference in find_references(task.args) if reference.kind != "file")
        args, kwargs = await run_local(size, definition.bind, task)
    else:
        args, kwargs = definition.bind(task)

    if definition.is_generator:
        run = exhaust if definition.mode == "async" else exhaust_blocking
        return partial(run, definition, partial(definition.fn, *args, **kwargs), current_sink.get().add)
    if definition.mode == "thread" and definition.returns_flow:
        return partial(_outlined, definition, *args, **kwargs)
    return partial(definition.fn, *args, **kwargs)


def _outlined(definition: TaskDef[..., Any], /, *args: Any, **kwargs: Any) -> object:
    """Call a task function. If it returns a flow, read the flow in this thread, because its generators may block."""
    return definition.outline(definition.fn(*args, **kwargs))


@dataclass(frozen=True, slots=True)
class Attempt:
    """The part of an executor that calls task functions.

    Attributes:
        pool: The child processes, for tasks with `process=True`.
        threads: The threads for other synchronous tasks.
        limits: The timer that enforces the time limits of coroutines and threads.
        uploader: The uploader for large results.
        memory_mb: The worker's memory capacity in MiB, which is the default memory limit of a child process.
        rng: The random number generator for retry delays.
        hooks: The features' hooks, one of which replaces a task with the flow that it returned.
    """

    pool: ProcessPool
    threads: ThreadPool
    limits: TimeLimits
    uploader: ResultUploader
    memory_mb: float
    rng: random.Random
    hooks: Sequence[ExecutorHooks]

    async def stack_of(self, held: HeldTask) -> str:
        """Return the stack of a running task, or an empty string if it is not in the task's own code."""
        if held.definition.mode == "process":
            return await self.pool.stack_of(held.task.id)
        thread = self.threads.calls.get(held.task.id)
        stack = thread.stack() if thread is not None else ""
        if not stack and held.job is not None:
            stack = coroutine_stack(held.job.get_coro())
        return stack

    async def run(self, held: HeldTask, slot: TaskSlot) -> AttemptOutcome:
        """Run a task once and return the outcome. A thread that cannot be stopped keeps `slot` occupied."""
        outcome = await self.call(held, slot)
        if slot.directory.path is not None and not held.stuck_threads:
            # The upload may need the space. The cache has links to the files that the task has returned.
            await close_directory(slot.directory)
        for hooks in held.hooks:
            if isinstance(outcome, Succeeded):
                outcome = await hooks.succeeded(held, outcome) or outcome
        if isinstance(outcome, Succeeded) and self.uploader.is_needed(outcome.value):
            return await self.upload(held, slot, outcome.value)
        return outcome

    # -- calling the function

    async def call(self, held: HeldTask, slot: TaskSlot) -> AttemptOutcome:
        """Run a task like `run`, but do not upload the payloads of its result."""
        task = held.task
        join(task.correlation_id or task.id, task.id, task.traceparent)
        handling(task.name, task.args)
        if held.definition.mode == "process":
            return await self._call_in_child(held, slot)
        return await self._call(held, slot)

    async def _call(self, held: HeldTask, slot: TaskSlot) -> AttemptOutcome:
        """Call a task's function in the event loop or in a thread."""
        thread = None
        if held.definition.mode == "thread":
            thread = _InThread(self.threads, held.task.id, slot.abandon_thread)

        try:
            call = await _bind(held.task, held.definition)  # This runs user code too, namely the validators.
            returned = await invoke(call, "", held.limit_s, self.limits, held.interceptor, thread)
        except BaseException as error:
            # `sys.exit()` or a panic in user code must fail the task without stopping the executor.
            is_abandoned = thread is not None and thread.is_interrupted
            if is_abandoned and not isinstance(error, Exception):
                raise
            if is_abandoned and isinstance(error, TimeLimitExceeded | MemoryLimitExceeded):
                error.args = (f"{error} (set process=True to make it killable)",)
            return self._classify_error(held, error)
        return await self._classify_value(held, slot, returned)

    async def _call_in_child(self, held: HeldTask, slot: TaskSlot) -> AttemptOutcome:
        """Call a task's function in a child process, which also binds its arguments."""
        task = held.task
        definition = held.definition
        try:
            reply = await self.pool.run(
                definition.module,
                definition.name,
                bytes(task.args),
                timeout=held.limit_s,
                cpu=held.amount.cpu,
                memory_mb=task.memory_mb or self.memory_mb,
                about=AttemptInfo.of(task),
                resources=[resource.name for resource in definition.resources.values()],
                devices=current_devices(),
                service=definition.service,
                delivery=DeliveryInfo(held.subscription.source.queue, _flow_id(task), task.headers),
            )
            return await self._classify_reply(held, slot, reply)
        except Exception as error:
            return self._classify_error(held, error)

    # -- classifying what happened

    async def _classify_value(self, held: HeldTask, slot: TaskSlot, returned: object) -> AttemptOutcome:
        """Return the outcome of a function that has returned a value or a flow."""
        definition = held.definition
        if isinstance(returned, (Work, Outline)):
            try:
                returned = definition.outline(cast("object", returned))
                if isinstance(returned, Outline):
                    return await self._submit_flow(held.task, slot, returned)
            except Exception as error:
                return self._classify_error(held, error)

        try:
            try:
                return Succeeded(definition.encode_result(returned))
            except StoreFull:  # The cache has no space for a large value.
                encode = partial(run_local, math.inf, definition.encode_result, returned)
                value = await self.uploader.payloads.retry_transfer(encode)
                return Succeeded(value)
        except (TaskResultError, StoreError) as error:
            return self._handle_unstored_result(held, error)

    def _classify_error(self, held: HeldTask, error: BaseException) -> AttemptOutcome:
        """Return the outcome of an attempt that has raised an exception."""
        match error:
            case Skip():
                return Succeeded(_NULL, skipped=True)
            case ChildCrashed():
                return Crashed(str(error))
            case StartFailed():  # The worker is at fault, so this must not use up an attempt.
                return NotRun(str(error), may_have_run=isinstance(error.__cause__, MemoryLimitExceeded))
            case TaskArgumentError():
                return _bad_arguments(held, error)
            case _:
                failure = classify(unwrap_step_outage(error), held.definition.settings.retry)
                return self.apply_retry_policy(held, failure)

    async def _classify_reply(
        self, held: HeldTask, slot: TaskSlot, reply: Done | Failed | Mismatched
    ) -> AttemptOutcome:
        """Return the outcome that a child process has reported."""
        match reply:
            case Done(nodes=list(nodes)):
                return await self._submit_flow(held.task, slot, Outline(nodes))
            case Done(skipped=True):
                return Succeeded(_NULL, skipped=True)
            case Done(value, error):
                if error is not None:
                    return self._handle_unstored_result(held, error.exception())
                return Succeeded(Raw(value))
            case Mismatched(reason):
                return Mismatch(reason)
            case Failed(error=error, is_import=True) if held.task.submission:  # The adapter has not seen this error.
                return NotRun(f"a child process cannot import the application: {brief(error)}", may_have_run=False)
            case Failed(error=error):
                if held.interceptor is not None:
                    held.interceptor.reported = reply.reported
                if error.type == TaskArgumentError.__name__:
                    return FailedPermanently("bad_arguments", error)
                if error.type == SoftTimeLimitExceeded.__name__:  # Celery's tasks raise its own class of this name.
                    reply = replace(reply, reason="time_limit")
                return self.apply_retry_policy(held, reply)

    def _handle_unstored_result(self, held: HeldTask, error: FogError) -> AttemptOutcome:
        """Return the outcome of an attempt whose value cannot be stored. It is retried only if that could help."""
        text = f"the task ran, but its result cannot be stored: {error}"
        if isinstance(error, StoreUnreachable):  # This worker may be cut off, and another may have finished the task.
            return NotRun(text)
        info = ErrorInfo(type=TaskResultError.__name__, message=text[:MESSAGE_LIMIT])
        return self.apply_retry_policy(held, Classified(info, retryable=isinstance(error, StoreError)))

    def apply_retry_policy(self, held: HeldTask, failure: Classified) -> AttemptOutcome:
        """Return the outcome of an attempt that has failed."""
        error = failure.error
        # A long store outage must not use up the attempts of every queued task.
        if error.type == StepStoreUnavailable.__name__:
            return NotRun(error.message)
        if error.type == Suspend.__name__ and failure.retry_after_s is not None:
            return Suspended(failure.retry_after_s, error.message)
        if failure.pause is not None:
            return _throttled(held, failure.pause, error.message)
        if error.type == Resubmitted.__name__:
            return RetryLater(error, failure.retry_after_s or 0.0, is_published=True)

        # The submitter sets the number of attempts. The task definition sets the delays and which errors are retried.
        policy = replace(held.definition.settings.retry, attempts=max(1, held.task.max_attempts))
        delay_s = failure.delay_s(policy, held.task.attempt, self.rng)
        if delay_s is None:
            return FailedPermanently(failure.reason, error)
        return RetryLater(error, delay_s)

    # -- storing what the function returned

    async def _submit_flow(self, task: TaskMessage, slot: TaskSlot, flow: Outline) -> AttemptOutcome:
        if offloadable_task() is not None and _flow_id(task) is None:  # The flow would run wherever the task ran.
            raise TaskDefinitionError(
                f"task {task.name} has offload=True, so it cannot return a flow or a call; submit that work instead"
            )
        async with self.uploader.releasing_capacity(slot):
            for hooks in self.hooks:
                if outcome := await hooks.replace(task, flow):
                    return outcome
            raise TaskDefinitionError(f"task {task.name} returned a flow, but this worker does not run flows")

    async def upload(self, held: HeldTask, slot: TaskSlot, value: Raw) -> AttemptOutcome:
        """Upload the payloads of a return value, and return the attempt's outcome."""
        if not self.uploader.payloads.store.is_shared:
            return Succeeded(_NULL, "the value is too large for a task queue without a store")
        try:
            stored = await self.uploader.upload(held.task, slot, value)
        except FogError as error:
            return self._handle_unstored_result(held, error)
        return Succeeded(stored)


def _throttled(held: HeldTask, pause: LimitPause, reason: str) -> AttemptOutcome:
    limit = held.definition.limit
    if limit is None:  # The task passes through one delay queue, which must not be too short.
        return Postponed(next((step for step in RETRY_STEPS_S if step >= pause.delay_s), pause.delay_s))
    scope = pause.scope or ("key" if limit.per and not limit.is_fair else "limit")
    return Returned(f"{reason}; its {scope} is paused for {pause.delay_s:g} s", LimitPause(pause.delay_s, scope))


def _bad_arguments(held: HeldTask, error: TaskArgumentError) -> AttemptOutcome:
    # Admission does not check large arguments, or those with payloads.
    reason = held.definition.mismatch(held.task.args, is_fetched=True)
    if reason:
        return Mismatch(reason)
    return FailedPermanently("bad_arguments", error_info(error))


class _InThread:
    """A function that runs one call in a thread, and abandons the thread if the wait is interrupted."""

    def __init__(self, threads: ThreadPool, task_id: str, on_abandoned: Callable[[], Callable[[], None]]) -> None:
        self._threads = threads
        self._task_id = task_id
        self._on_abandoned = on_abandoned
        self.is_interrupted = False

    async def __call__(self, call: Callable[[], Any]) -> Any:
        thread = ThreadCall(call)
        self._threads.calls[self._task_id] = thread
        try:
            await self._threads.run(thread)
        except asyncio.CancelledError:
            self.is_interrupted = True
            thread.abandon(self._on_abandoned)
            raise
        return thread.result()
