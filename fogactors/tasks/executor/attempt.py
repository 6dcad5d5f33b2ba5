"""Run one attempt of a task within its time limit, in the event loop, a thread or a child process.

`Attempt.run` returns an outcome even if the task raises an exception, hangs or exits. If the executor cancels the
attempt, `run` either raises `CancelledError` or returns an outcome, depending on where the task was interrupted.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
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
    TaskResultError,
    TimeLimitExceeded,
)
from fogactors.tasks.context import AttemptInfo
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.outcomes import (
    AttemptOutcome,
    Crashed,
    FailedPermanently,
    Mismatch,
    NotRun,
    RetryLater,
    Succeeded,
)
from fogactors.tasks.executor.transfers import ResultUploader
from fogactors.tasks.interception import NO_RETRIES, Interceptor, intercept
from fogactors.tasks.invoke import TimeLimits, invoke
from fogactors.tasks.payloads.backends import run_local
from fogactors.tasks.payloads.local import close_directory
from fogactors.tasks.payloads.references import find_references, has_references
from fogactors.tasks.process.frames import DeliveryInfo, Done, Failed, Mismatched
from fogactors.tasks.process.pool import ProcessPool
from fogactors.tasks.retry import Resubmitted, Retry, RetryPolicy, Skip, next_delay, unwrap_step_outage
from fogactors.tasks.slot import TaskSlot
from fogactors.tasks.task import Outline, TaskDef, Work
from fogactors.tasks.threads import ThreadCall, ThreadPool
from fogactors.util.stacks import coroutine_stack
from fogactors.util.tracing import join
from fogactors.wire.calls import MESSAGE_LIMIT, brief, error_info
from fogactors.wire.ids import node_of
from fogactors.wire.messages import ErrorInfo, Reason, TaskMessage

_NULL: Final = Raw(b"null")
_FLOWS: Final = (Work, Outline)


def intercept_task(
    task: TaskMessage, queue: str, definition: TaskDef[..., Any] | None, *, is_started: bool
) -> Interceptor | None:
    """Return the interceptor for an attempt of a task, or `None` if there is no middleware."""
    policy, mode = (definition.settings.retry, definition.mode) if definition else (NO_RETRIES, "async")
    return intercept(task, queue, policy, is_started=is_started, mode=mode, flow_id=_flow_id(task))


def _flow_id(task: TaskMessage) -> str | None:
    """Return the ID of the flow that a step or an error handler belongs to."""
    cause = task.causation_id
    return cause if cause and task.id.startswith(f"{cause}.") and node_of(cause) else None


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
        replace: A function that replaces a task with the flow that it returned.
    """

    pool: ProcessPool
    threads: ThreadPool
    limits: TimeLimits
    uploader: ResultUploader
    memory_mb: float
    rng: random.Random
    replace: Callable[[TaskMessage, Outline], Awaitable[AttemptOutcome]]

    async def stack_of(self, held: HeldTask) -> str:
        """Return the stack of a running task, or an empty string if it is not in the task's own code."""
        if held.definition.mode == "process":
            return await self.pool.stack_of(held.task.id)
        if (thread := self.threads.calls.get(held.task.id)) is not None and (stack := thread.stack()):
            return stack
        return coroutine_stack(held.job and held.job.get_coro())

    async def run(self, held: HeldTask, slot: TaskSlot) -> AttemptOutcome:
        """Run a task once and return the outcome. A thread that cannot be stopped keeps `slot` occupied."""
        outcome = await self._call(held, slot)
        if slot.directory.path is not None and not held.stuck_threads:
            # The upload may need the space. The cache has links to the files that the task has returned.
            await close_directory(slot.directory)
        if isinstance(outcome, Succeeded) and self.uploader.is_needed(outcome.value):
            return await self._upload(held, slot, outcome.value)
        return outcome

    async def _call(self, held: HeldTask, slot: TaskSlot) -> AttemptOutcome:
        task = held.task
        definition = held.definition
        limit_s = held.limit_s
        join(task.correlation_id or task.id, task.id, task.traceparent)
        policy = definition.settings.retry
        is_in_user_code = False
        thread = _InThread(self.threads, task.id, slot.abandon_thread) if definition.mode == "thread" else None
        try:
            if definition.mode == "process":
                return await self._in_process(held, slot)
            is_in_user_code = True  # Decoding the arguments runs the user's validators.
            if has_references(task.args):  # Decoding a large value must not block the event loop.
                args, kwargs = await run_local(
                    sum(each.size for each in find_references(task.args) if each.kind != "file"), definition.bind, task
                )
            else:
                args, kwargs = definition.bind(task)
            fn = partial(_outlined, definition) if thread and definition.returns_flow else definition.fn
            call = partial(fn, *args, **kwargs)
            returned = await invoke(call, "", limit_s, self.limits, held.interceptor, thread)
            is_in_user_code = False
            if isinstance(returned, _FLOWS):
                returned = definition.outline(cast("object", returned))
                if isinstance(returned, Outline):
                    return await self._submit_flow(task, slot, returned)
        except Skip:
            return Succeeded(_NULL, skipped=True)
        except ChildCrashed as error:
            return Crashed(str(error))
        except StartFailed as error:  # The worker is at fault, so this must not use up an attempt.
            return NotRun(str(error), may_have_run=isinstance(error.__cause__, MemoryLimitExceeded))
        except TaskArgumentError as error:
            if has_references(task.args) and (mismatch := definition.mismatch(task.args, is_fetched=True)):
                return Mismatch(mismatch)
            return FailedPermanently("bad_arguments", error_info(error))
        except (TimeLimitExceeded, MemoryLimitExceeded) as error:
            if thread and thread.is_interrupted:
                error.args = (f"{error} (set process=True to make it killable)",)
            reason: Reason = "time_limit" if isinstance(error, TimeLimitExceeded) else "memory_limit"
            return self._failed(task, policy, error_info(error), policy.retries(error), None, reason)
        except BaseException as error:
            # `sys.exit()` or a panic in user code must fail the task without stopping the executor.
            if not isinstance(error, Exception) and (not is_in_user_code or (thread and thread.is_interrupted)):
                raise
            error = unwrap_step_outage(error)
            requested_s = error.delay_s if isinstance(error, Retry) else None
            return self._failed(task, policy, error_info(error), policy.retries(error), requested_s)
        try:
            try:
                return Succeeded(definition.encode_result(returned))
            except StoreFull:  # The cache has no space for a large value.
                encode = partial(run_local, math.inf, definition.encode_result, returned)
                return Succeeded(await self.uploader.payloads.retry_transfer(encode))
        except (TaskResultError, StoreError) as error:
            return self._not_stored(task, policy, error)

    async def _submit_flow(self, task: TaskMessage, slot: TaskSlot, flow: Outline) -> AttemptOutcome:
        async with self.uploader.releasing_capacity(slot):
            return await self.replace(task, flow)

    async def _upload(self, held: HeldTask, slot: TaskSlot, value: Raw) -> AttemptOutcome:
        """Upload the payloads of a return value, and return the attempt's outcome."""
        if not self.uploader.payloads.store.is_shared:
            return Succeeded(_NULL, "the value is too large for a task queue without a store")
        try:
            return Succeeded(await self.uploader.upload(held.task, slot, value))
        except FogError as error:
            return self._not_stored(held.task, held.definition.settings.retry, error)

    def _not_stored(self, task: TaskMessage, policy: RetryPolicy, error: FogError) -> AttemptOutcome:
        """Return the outcome of an attempt whose value cannot be stored. It is retried only if that could help."""
        text = f"the task ran, but its result cannot be stored: {error}"
        if isinstance(error, StoreUnreachable):  # This worker may be cut off, and another may have finished the task.
            return NotRun(text)
        info = ErrorInfo(type=TaskResultError.__name__, message=text[:MESSAGE_LIMIT])
        return self._failed(task, policy, info, isinstance(error, StoreError), None)

    def _failed(
        self,
        task: TaskMessage,
        policy: RetryPolicy,
        error: ErrorInfo,
        retryable: bool,
        requested_s: float | None,
        reason: Reason = "failed",
    ) -> AttemptOutcome:
        # A long store outage must not use up the attempts of every queued task.
        if error.type == StepStoreUnavailable.__name__:
            return NotRun(error.message)
        if error.type == Resubmitted.__name__:
            return RetryLater(error, requested_s or 0.0, is_published=True)
        # The submitter sets the number of attempts. The task definition sets the delays and which errors are retried.
        allowed = replace(policy, attempts=max(1, task.max_attempts))
        delay_s = next_delay(allowed, task.attempt, self.rng, retryable=retryable, requested_s=requested_s)
        return FailedPermanently(reason, error) if delay_s is None else RetryLater(error, delay_s)

    async def _in_process(self, held: HeldTask, slot: TaskSlot) -> AttemptOutcome:
        task = held.task
        definition = held.definition
        interceptor = held.interceptor
        outcome = await self.pool.run(
            definition.module,
            definition.name,
            bytes(task.args),
            timeout=held.limit_s,
            cpu=held.amount.cpu,
            memory_mb=task.memory_mb or self.memory_mb,
            about=AttemptInfo.of(task),
            resources=[each.name for each in definition.resources.values()],
            service=definition.service,
            delivery=DeliveryInfo(held.subscription.source.queue, _flow_id(task), task.headers),
        )
        match outcome:
            case Done(nodes=list(nodes)):
                return await self._submit_flow(task, slot, Outline(nodes))
            case Done(skipped=True):
                return Succeeded(_NULL, skipped=True)
            case Done(value, error):
                policy = definition.settings.retry
                if error is not None:
                    return self._not_stored(task, policy, error.exception())
                return Succeeded(Raw(value))
            case Mismatched(reason):
                return Mismatch(reason)
            case Failed(error=error, is_import=True) if task.submission:  # The adapter has not seen this error.
                return NotRun(f"a child process cannot import the application: {brief(error)}", may_have_run=False)
            case Failed(error=error):
                if interceptor is not None:
                    interceptor.reported = outcome.reported
                if error.type == TaskArgumentError.__name__:
                    return FailedPermanently("bad_arguments", error)
                policy = definition.settings.retry
                is_late = error.type == SoftTimeLimitExceeded.__name__
                reason = "time_limit" if is_late else "failed"
                return self._failed(task, policy, error, outcome.retryable, outcome.retry_after_s, reason)


class _InThread:
    """A function that runs one call in a thread, and abandons the thread if the wait is interrupted."""

    def __init__(self, threads: ThreadPool, task_id: str, on_abandoned: Callable[[], Callable[[], None]]) -> None:
        self._threads = threads
        self._task_id = task_id
        self._on_abandoned = on_abandoned
        self.is_interrupted = False

    async def __call__(self, call: Callable[[], Any]) -> Any:
        thread = self._threads.calls[self._task_id] = ThreadCall(call)
        try:
            await self._threads.run(thread)
        except asyncio.CancelledError:
            self.is_interrupted = True
            thread.abandon(self._on_abandoned)
            raise
        return thread.result()
