"""Call the middleware hooks. `sending` wraps a submission, and an `Interceptor` wraps an attempt.

Child processes import this module at startup, so anyio and asyncio are imported only where they are used.
"""

import inspect
import logging
import math
import sys
import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import AsyncExitStack, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from types import FrameType, TracebackType
from typing import Any, Final, Literal
lazy import asyncio

lazy import anyio.to_thread

from fogactors import errors
from fogactors.tasks.define.middleware import Execution, Failure, Middleware, Outgoing, installed
from fogactors.tasks.define.retry import RetryPolicy, Skip, Suspend, Throttled, reason_of, unwrap_step_outage
from fogactors.util.clock import is_simulated, utc_now
from fogactors.util.tracing import correlated, traced, traceparent
from fogactors.wire.messages import ActorMessage, DeadLetter, ErrorInfo, EventMessage, Reason, RpcRequest, TaskMessage
lazy from fogactors.util.bridge import run_in_calling_thread, with_calling_thread

MAX_HEADERS: Final = 16_384
"""The maximum total length of a message's header names and values, in characters."""
MAX_TRACEPARENT: Final = 1000
"""The maximum length of a `traceparent`, in characters."""
REPORT_S: Final = 10.0
"""How long a worker waits for the `on_failure` hooks that it runs in a separate thread, in seconds."""
INTERNAL: Final = "fogactors."
"""The name prefix of internal calls, such as the queue statistics requests to `fogactors up`. They have no hooks."""

Envelope = TaskMessage | EventMessage | RpcRequest | ActorMessage
Stamp = tuple[dict[str, str] | None, str | None]
"""The headers and the `traceparent` that submit middleware has chosen for a message."""

NO_RETRIES: Final = RetryPolicy()
_UNCOUNTED: Final = (errors.StepStoreUnavailable, errors.StartFailed, Suspend, Throttled)
"""The exceptions after which a task runs again without using an attempt."""
_UNUSED: Final = nullcontext()
_relayed: Final[ContextVar[Stamp | None]] = ContextVar("fogactors relayed stamp", default=None)


def _describe(message: Envelope) -> dict[str, Any]:
    """Return the fields that `Outgoing` and `Execution` share."""
    if isinstance(message, TaskMessage):
        kind = "task"
        id_ = message.id
        name = message.name
        args = message.args
    elif isinstance(message, EventMessage):
        kind = "event"
        id_ = message.event_id
        name = message.event_type
        args = message.data
    elif isinstance(message, ActorMessage):
        kind = "actor"
        id_ = message.id
        name = f"{message.address.split('/')[1]}.{message.method}"
        args = message.args
    else:
        kind = "call"
        id_ = message.id
        name = message.service
        args = message.args
    return {
        "kind": kind,
        "id": id_,
        "name": name,
        "correlation_id": message.correlation_id or id_,
        "traceparent": message.traceparent,
        "headers": dict(message.headers or ()),
        "_args": args,
    }


def _is_internal(message: Envelope) -> bool:
    return isinstance(message, RpcRequest) and message.service.startswith(INTERNAL)


def _log_error(middleware: Middleware, hook: str, about: Outgoing | Execution) -> None:
    logging.getLogger("fogactors.middleware").exception(
        "%s.%s failed for %s %s; the outcome is unchanged", type(middleware).__qualname__, hook, about.kind, about.name
    )


class _Guard:
    """A wrapper for a hook's context manager. The hook cannot suppress an exception or fail a successful operation."""

    def __init__(self, middleware: Middleware, hook: str, about: Outgoing | Execution) -> None:
        self._middleware = middleware
        self._hook = hook
        self._about = about
        self._may_replace = hook != "submit"  # The caller needs the original error to tell whether a message was sent.
        self._manager: Any = getattr(middleware, hook)(about)
        if inspect.isgenerator(self._manager):
            raise self._missing_decorator("contextmanager")
        if inspect.isasyncgen(self._manager):
            raise self._missing_decorator("asynccontextmanager")

    def _missing_decorator(self, decorator: str) -> errors.ConfigError:
        name = f"{type(self._middleware).__qualname__}.{self._hook}"
        return errors.ConfigError(f"{name} must return a context manager; decorate it with @{decorator}")

    def __enter__(self) -> None:
        self._manager.__enter__()

    def __exit__(self, *exc_info: Any) -> None:
        try:
            self._manager.__exit__(*exc_info)
        except Exception as raised:
            if self._propagates(raised, exc_info[1]):
                raise

    async def __aenter__(self) -> None:
        await self._manager.__aenter__()

    async def __aexit__(self, *exc_info: Any) -> None:
        try:
            await self._manager.__aexit__(*exc_info)
        except Exception as raised:
            if self._propagates(raised, exc_info[1]):
                raise

    def _propagates(self, raised: Exception, original: BaseException | None) -> bool:
        is_failure = isinstance(original, Exception) and not isinstance(original, Skip)
        if raised is original or (self._may_replace and is_failure):
            return True
        _log_error(self._middleware, self._hook, self._about)
        return False


# -- submitting


def sending(message: Envelope, destination: str, *, is_flow: bool = False) -> Sending | nullcontext[None]:
    """Return a context manager in which to encode and publish a message. It sets the `traceparent` and the headers."""
    message.traceparent = message.traceparent or traceparent()
    stamp = _relayed.get()
    if stamp is not None:
        message.headers, message.traceparent = stamp
    elif installed and not _is_internal(message):
        return Sending(message, destination, is_flow=is_flow)
    return _UNUSED


async def submit_in_worker[T](submit: Callable[[], Awaitable[T]]) -> T:
    """Submit work on the application's behalf. The submit hooks run in a thread, where they may block."""
    if installed and not is_simulated():
        return await with_calling_thread(submit)
    return await submit()


@contextmanager
def relayed(stamp: Stamp | None) -> Generator[None]:
    """Within the block, apply `stamp` instead of the submit hooks, because a child process has already run them."""
    token = _relayed.set(stamp)
    try:
        yield
    finally:
        _relayed.reset(token)


class Sending:
    """A context manager that runs the submit hooks for one message.

    With `async with`, the hooks run in the thread that is waiting for the blocking API, if there is one. They have a
    dedicated context, because the hooks of a batch overlap in that thread.
    """

    def __init__(
        self, message: Envelope, destination: str, *, is_flow: bool = False, flow_id: str | None = None
    ) -> None:
        self._message = message
        due = message.due if isinstance(message, TaskMessage) else None
        self._outgoing = Outgoing(**_describe(message), destination=destination, due=due, flow_id=flow_id)
        if is_flow:
            self._outgoing.kind = "flow"
        self._context = copy_context()
        self._stack = ExitStack()

    def __enter__(self) -> Outgoing:
        self._context.run(self._enter)
        return self._outgoing

    def __exit__(self, *exc_info: Any) -> None:
        self._context.run(self._stack.__exit__, *exc_info)

    async def __aenter__(self) -> Outgoing:
        return await run_in_calling_thread(self.__enter__)

    async def __aexit__(self, *exc_info: Any) -> None:
        await run_in_calling_thread(partial(self.__exit__, *exc_info))

    def _enter(self) -> None:
        outgoing = self._outgoing
        message = self._message
        with ExitStack() as stack:
            for middleware in tuple(installed):
                stack.enter_context(_Guard(middleware, "submit", outgoing))
            _check_headers(outgoing)
            message.headers = dict(outgoing.headers) or None
            message.traceparent = outgoing.traceparent
            self._stack = stack.pop_all()


def _check_headers(outgoing: Outgoing) -> None:
    """Raise `WireError` if a consumer would reject the message as malformed."""
    subject = f"{outgoing.kind} {outgoing.name}"
    headers: dict[Any, Any] = dict(outgoing.headers)
    for name, value in headers.items():
        if type(name) is not str or type(value) is not str:
            raise errors.WireError(
                f"{subject}: header {name!r:.60} has a value of type {type(value).__name__}; "
                "header names and values must be strings"
            )

    size = sum(len(name) + len(value) for name, value in headers.items())
    if size > MAX_HEADERS:
        raise errors.WireError(
            f"{subject}: the headers have {size} characters, over the limit of {MAX_HEADERS}; "
            "pass large values as arguments"
        )

    parent: Any = outgoing.traceparent
    if parent is not None and (type(parent) is not str or len(parent) > MAX_TRACEPARENT):
        raise errors.WireError(
            f"{subject}: traceparent must be a string of at most {MAX_TRACEPARENT} characters or None"
        )


# -- executing


def intercept(
    message: Envelope, queue: str, policy: RetryPolicy = NO_RETRIES, *, is_started: bool = True, **fields: Any
) -> Interceptor | None:
    """Return an interceptor for one attempt, or `None` if there is no middleware. `Execution` receives `fields`."""
    if not installed or _is_internal(message):
        return None
    if isinstance(message, TaskMessage):
        fields |= {"attempt": message.attempt, "max_attempts": max(1, message.max_attempts)}
    elif isinstance(message, EventMessage):
        fields |= {"attempt": message.attempt, "max_attempts": policy.attempts}
    started = utc_now() if is_started else None
    return Interceptor(Execution(**_describe(message), queue=queue, started=started, _policy=policy, **fields))


async def report_unreadable(kind: Literal["task", "event"], dead_letter: DeadLetter, queue: str) -> None:
    """Call the `on_failure` hooks for a message that could not be decoded or settled."""
    if installed and dead_letter.error is not None:
        execution = Execution(kind=kind, id=dead_letter.id, name=dead_letter.name or "", queue=queue)
        await Interceptor(execution).report(dead_letter.error, dead_letter.reason, is_final=True)


class Interceptor:
    """The middleware of one attempt.

    A failure can be detected in two places. The wrapped function reports its own exception, while the exception still
    has its local variables. The worker calls `report` for every failure, which covers those that the function cannot
    report. Only the first report reaches the hooks, unless it predicted a retry and a later report shows that the
    failure is permanent.
    """

    def __init__(self, execution: Execution) -> None:
        self.execution = execution
        self._chain = tuple(installed)
        self._lock = threading.Lock()
        self.reported: dict[str, bool] = {}
        """Maps each middleware class that has received a failure to whether the failure was final.

        The keys are class names, because a child process may have only some of its worker's middleware.
        """
        self._is_abandoned = False
        self._thread: int | None = None
        self._interrupted: BaseException | None = None
        """The exception that shows where the function was interrupted."""

    def wrap(self, call: Callable[[], Any], limit_s: float) -> Callable[[], Any]:
        """Return a function that runs `call` inside the hooks. Call this method just before the time limit starts."""
        run_async = partial(self._call_async, asyncio.get_running_loop().time() + limit_s, limit_s)
        if self.execution.mode == "async":
            return partial(run_async, call)

        def run() -> Any:
            value = self.call(call)
            # A synchronous decorator may return a coroutine, which then runs in the event loop.
            if inspect.iscoroutine(value):
                return run_async(lambda: value)
            return value

        return run

    def call(self, call: Callable[[], Any]) -> Any:
        """Run a synchronous function inside the hooks, in the current thread."""
        self._thread = threading.get_ident()
        try:
            with ExitStack() as stack:
                for middleware in self._chain:
                    stack.enter_context(_Guard(middleware, "execute", self.execution))
                return call()
        except BaseException as error:
            if not self._is_abandoned:
                failure = self._failure_of(error)
                if failure is not None:
                    self._notify(failure)
                del failure  # Break the reference cycle between the exception and this frame.
            raise
        finally:
            self._thread = None

    async def _call_async(self, deadline: float, limit_s: float, call: Callable[[], Awaitable[Any]]) -> Any:
        timeout = None
        try:
            async with AsyncExitStack() as stack:
                for middleware in self._chain:
                    await stack.enter_async_context(_Guard(middleware, "execute_async", self.execution))
                try:
                    return await call()
                except (asyncio.CancelledError, ForcedCancellation) as error:
                    if asyncio.get_running_loop().time() < deadline:
                        raise
                    # The hooks must be able to distinguish a time limit, which is a failure, from a cancellation.
                    timeout = errors.TimeLimitExceeded(f"the attempt exceeded its time limit of {limit_s:g} s")
                    raise timeout.with_traceback(error.__traceback__) from None
        except BaseException as error:
            job = asyncio.current_task()
            is_cancelling = job is not None and job.cancelling() > 0
            if is_cancelling or isinstance(error, (asyncio.CancelledError, GeneratorExit)):
                self._interrupted = error  # Only the worker knows whether an interrupted attempt has failed.
            elif self.execution.kind == "actor":
                self._interrupted = error  # Defer the hooks, because the failed turn would discard their submissions.
            else:
                failure = self._failure_of(error)
                if failure is not None:
                    with suppress(asyncio.CancelledError):  # A slow hook must not turn the exception into a timeout.
                        await self._notify_in_thread(failure)
                del failure  # Break the reference cycle between the exception and this frame.
            if error is timeout:
                raise asyncio.CancelledError from None
            raise
        finally:
            del timeout

    def abandon(self) -> None:
        """Record that the worker has stopped waiting for the function. Its thread then reports no failure."""
        self._is_abandoned = True
        thread = self._thread
        if thread is not None:
            frame = sys._current_frames().get(thread)  # pyright: ignore[reportPrivateUsage]
            self._interrupted = errors.TimeLimitExceeded().with_traceback(_stack_of(frame))

    async def report(self, error: ErrorInfo, reason: Reason, *, is_final: bool) -> None:
        """Call the `on_failure` hooks for a failure that the worker has detected, unless it was already reported."""
        exception = _exception_of(error)
        interrupted = self._interrupted
        self._interrupted = None  # Its frames refer to this object, and the cycle would keep their variables alive.
        if interrupted is not None and reason == "time_limit":
            exception.__traceback__ = interrupted.__traceback__
        elif interrupted is not None and type(interrupted).__name__ == error.type:
            exception = interrupted
        await self._notify_in_thread(Failure(exception, reason, is_final))

    def _failure_of(self, error: BaseException) -> Failure | None:
        """Describe the function's exception. Return `None` if the exception does not count as a failed attempt."""
        kind = self.execution.kind
        if isinstance(error, Skip) and kind != "call":
            return None
        if kind == "task" and isinstance(unwrap_step_outage(error), _UNCOUNTED):
            return None
        return Failure(error, reason_of(type(error).__name__), not self.execution.will_retry(error))

    def _recipients(self, failure: Failure) -> list[Middleware]:
        """Return the middleware that has an `on_failure` hook and has not yet received the failure."""
        done = {name for name, was_final in self.reported.items() if was_final or not failure.is_final}
        recipients: list[Middleware] = []
        for middleware in self._chain:
            has_hook = type(middleware).on_failure is not Middleware.on_failure
            if has_hook and type(middleware).__qualname__ not in done:
                recipients.append(middleware)
        return recipients

    def _notify(self, failure: Failure) -> None:
        with self._lock:
            recipients = self._recipients(failure)
            reports = {type(middleware).__qualname__: failure.is_final for middleware in recipients}
            self.reported = self.reported | reports
        execution = self.execution
        with correlated(execution.correlation_id, execution.id), traced(execution.traceparent):
            for middleware in recipients:
                try:
                    middleware.on_failure(execution, failure)
                except BaseException:  # The worker must settle the message even if a hook calls `sys.exit()`.
                    _log_error(middleware, "on_failure", execution)

    async def _notify_in_thread(self, failure: Failure) -> None:
        if not self._recipients(failure):
            return
        log = logging.getLogger("fogactors.middleware")
        name = self.execution.name
        try:
            with anyio.fail_after(REPORT_S):
                limiter = anyio.CapacityLimiter(math.inf)  # The application may be using all of the default threads.
                await anyio.to_thread.run_sync(self._notify, failure, abandon_on_cancel=True, limiter=limiter)
        except TimeoutError:
            log.warning("on_failure for %s has not returned within %g s; continuing without it", name, REPORT_S)
        except RuntimeError as error:  # No more threads can be started.
            log.warning("cannot call on_failure for %s: %s", name, error)


def _exception_of(error: ErrorInfo) -> BaseException:
    """Recreate a fogactors error with its original class, and any other exception as a `RemoteError`."""
    kind = vars(errors).get(error.type)
    if isinstance(kind, type) and issubclass(kind, errors.FogError) and kind.__init__ is errors.FogError.__init__:
        return kind(error.message)
    return errors.RemoteError(error.type, error.message, traceback=error.traceback)


def _stack_of(frame: FrameType | None) -> TracebackType | None:
    """Return a traceback that leads from `Interceptor.call` to a running frame."""
    stack = None
    while frame is not None and frame.f_code is not Interceptor.call.__code__:
        stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
        frame = frame.f_back
    return stack


class ForcedCancellation(BaseException):
    """A cancellation that replaces `asyncio.CancelledError` after a function has suppressed it for too long.

    Like that error, it is not an `Exception`, so a retry loop in the function does not catch it.
    """
