"""The handle used to get a submitted task's result, check its status or cancel it."""

from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, overload

from msgspec import Raw

from fogactors.errors import (
    ResultTimeout,
    SignalRejected,
    StreamLost,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskReplaced,
    TaskResultError,
    UsageError,
    WireError,
    WorkerLost,
)
from fogactors.payloads.references import has_references
from fogactors.payloads.values import decode_value
from fogactors.tasks import slot
from fogactors.tasks.define.stream import STREAM_TIMEOUT_S, Cursor, StreamItem, StreamPage, StreamRestart
from fogactors.tasks.define.unawaited import must_await
from fogactors.util.clock import loop_time
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.hints import CeleryMethod
from fogactors.wire.calls import BAD_VALUE, reason
from fogactors.wire.messages import TaskResult
from fogactors.wire.values import encode_untyped
lazy from fogactors.tasks.define.task import TaskDef, Work
lazy from fogactors.wire.operations import Cancellation, TaskStatus
lazy from fogactors.wire.secrets import current_secrets

POLL_S: Final = 1.0
"""The interval at which `progress` reads the status, in seconds."""


class TaskClient(Protocol):
    """The interface that a handle requires from its service, result reader or task queue."""

    async def wait(self, task_id: str, timeout: float) -> TaskResult: ...
    async def cancel(self, task_id: str, *, name: str = "", result_ttl: float | None = None) -> Cancellation: ...
    async def where(self, task_id: str) -> TaskStatus: ...
    async def fetch(self, value: Raw) -> object: ...


class Notification(Protocol):
    """The expected notification of a task, which may include its result. See `fogactors.tasks.client.push`."""

    def wait(self) -> TaskResult | None: ...


class Handle[R](str):
    """A reference to a submitted task, used to get its result, check its status or cancel it.

    Submitting a task returns its handle::

        handle = await charge.submit("order-7")
        cents = await handle.result(timeout=30)

    A handle is a `str` subclass whose value is the task ID, so you can store or send it like any other string. Any
    process can recreate the handle with `service.handle(id)` and read the result until the result expires. A result
    is kept for as long as a running task has an unread handle for it, or an unfinished task's step contains its ID.

    Unless documented otherwise, the methods raise `StoreUnavailable` when the store is unreachable.

    Attributes:
        name: The name of the task, or an empty string if the handle was created from an ID.
    """

    name: str
    _task: "TaskDef[..., R] | None"
    _client: TaskClient
    _is_read: bool = False
    prefetched: "TaskResult | None" = None
    """The result, if it was read together with others and has not been used yet.

    :meta private:
    """
    push: Notification | None = None
    """The task's expected notification, if the submitter has requested that it include the result.

    :meta private:
    """
    _returns: Any = Any
    """The type of the result, used when `_task` is `None`."""

    if not TYPE_CHECKING:
        get = CeleryMethod("`await handle.result(timeout)`", "handle")

    def __new__(cls, id: str, task: TaskDef[..., R] | None, submitter: TaskClient, *, name: str = "") -> Self:  # noqa: A002
        self = super().__new__(cls, id)
        self.name = name
        self._task = task
        self._client = submitter
        task_slot = slot.current.get()
        if task_slot is not None:
            task_slot.track(self)
        return self

    def __repr__(self) -> str:
        return f"<Handle {self}>"

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Copy or pickle the handle as a plain ID, because its connection cannot be serialized."""
        return str, (self.id,)

    @property
    def id(self) -> str:
        """The task ID as a plain `str`."""
        return str.__str__(self)

    def of(self, submitter: TaskClient) -> Handle[R]:
        """Create a handle for the same task that uses a different client.

        Args:
            submitter: The client that the new handle uses.

        Returns:
            The new handle.
        """
        handle = Handle(self.id, self._task, submitter, name=self.name)
        handle.push = self.push
        return handle

    async def outcome(self, timeout: Duration) -> TaskResult:
        """Wait for the task to finish and return its result record.

        Unlike `result`, this method does not raise an exception if the task failed, expired or was cancelled.

        Args:
            timeout: The maximum time to wait, in seconds.

        Returns:
            The result record, which includes the final state and either the encoded return value or the error.

        Raises:
            ResultTimeout: The task did not finish within the timeout, or the store was unreachable.
            ResultExpired: The task has finished, but its result has expired. This is a subclass of `ResultTimeout`.
            SubmitterClosed: The connection was closed during the wait.
            ConfigError: The task belongs to a task queue that has no store, and therefore keeps no results.
        """
        result = self.prefetched
        if result is None:
            result = await self._client.wait(self.id, to_seconds(timeout))
        self._is_read = True
        self.prefetched = None
        return result

    @overload
    async def result[T](self: Handle[Work[T]], timeout: Duration) -> T: ...
    @overload
    async def result(self: Handle[AsyncIterator[Any]] | Handle[Iterator[Any]], timeout: Duration) -> None: ...
    @overload
    async def result(self, timeout: Duration) -> R: ...
    @overload
    async def result[T](self, timeout: Duration, *, returns: type[T]) -> T: ...
    async def result(self, timeout: Duration, *, returns: Any = None) -> Any:
        """Wait for the task to finish, and return the value that it produced.

        A timeout does not cancel the task, so you can call this method again to keep waiting. If the value is
        large or contains files, it is downloaded before this method returns, which may take longer than `timeout`.

        Args:
            timeout: The maximum time to wait, in seconds.
            returns: The type to decode the value as. Use it when the task's definition is not available, as with a
                handle that was created from an ID. Defaults to the task's return annotation, if it is known.

        Returns:
            The decoded return value of the task, or `None` if the task raised `Skip`.

        Raises:
            TaskFailed: The task raised an exception and will not be retried. The error includes the type, message and
                traceback of the original exception.
            WorkerLost: The task failed permanently because its worker crashed too many times.
            TaskExpired: The task's deadline passed before it started.
            TaskCancelled: The task was cancelled. The error is a `TaskReplaced` if `keep_latest` replaced the task.
            PayloadLost: A large value or a file in the result is missing or corrupt.
            StoreError: A large value or a file cannot be downloaded. Call this method again to resume the download.
            WireError: The value does not match the expected type.
            ResultTimeout: The task did not finish within the timeout, or the store was unreachable.
            ResultExpired: The task has finished, but its result has expired. This is a subclass of `ResultTimeout`.
            SubmitterClosed: The connection was closed during the wait.
            ConfigError: The task belongs to a task queue that has no store, and therefore keeps no results.
        """
        started = loop_time()
        outcome = await self.outcome(timeout)
        if outcome.skipped:
            return None

        if outcome.code == "returned_flow":  # The task's value is that of the flow that it returned.
            get_flow = getattr(self._client, "flow", None)
            if get_flow is not None:
                remaining_s = max(0, started + to_seconds(timeout) - loop_time())
                return await get_flow(outcome.see).result(remaining_s, returns=returns or self._default_type())

        value = await self._value_of(outcome)
        if has_references(value):
            _pins = await self._client.fetch(value)  # The payloads stay in the cache while this reference exists.
        return self._decode(value, returns)

    def _default_type(self) -> Any:
        return self._task.returns if self._task else self._returns

    def _decode(self, value: Raw, returns: Any) -> Any:
        if self._task is not None and returns is None:
            return self._task.decode_result(value)
        if returns is None:
            returns = self._returns
        try:
            return decode_value(value, returns)
        except BAD_VALUE as error:
            raise WireError(
                f"task {self.name} {self}: the result does not match the requested type: {reason(error)}"
            ) from error

    async def _value_of(self, result: TaskResult) -> Raw:
        return _value(result)

    async def status(self) -> TaskStatus:
        """Look up the current status of the task.

        The status is read from the store, where a task that has started appears within 0.3 seconds. During a store
        outage, the workers are asked instead.

        Returns:
            The task's state and progress.

        Raises:
            BusUnavailable: Neither the store nor the workers can be reached.
            StoreUnavailable: No worker holds the task, and the store is unavailable.
        """
        return await self._client.where(self.id)

    async def progress(self) -> AsyncGenerator[TaskStatus]:
        """Follow the status of the task until it finishes.

        The status is polled about once a second. A task reports its progress by calling `Context.progress`::

            async for status in handle.progress():
                print(status.state, status.progress, status.note)

        Yields:
            The current status, and then the new status each time a change is seen. The last item has the final state.

        Raises:
            BusUnavailable: Neither the store nor the workers can be reached.
            StoreUnavailable: No worker holds the task, and the store is unavailable.
            SubmitterClosed: The connection was closed during the wait.
            ConfigError: The task belongs to a task queue that has no store.
        """
        previous: object = None
        while True:
            status = await self.status()
            current = (status.state, status.attempts, status.worker, status.progress, status.note)
            if current != previous:
                previous = current
                yield status
            if status.is_finished:
                return
            with suppress(ResultTimeout):  # Unlike a sleep, this returns as soon as the task finishes.
                await self.outcome(POLL_S)

    @overload
    def stream[T](
        self: Handle[AsyncIterable[T]], *, after: str | None = None, timeout: Duration = ...
    ) -> AsyncGenerator[StreamItem[T] | StreamRestart]: ...
    @overload
    def stream[T](
        self: Handle[Iterable[T]], *, after: str | None = None, timeout: Duration = ...
    ) -> AsyncGenerator[StreamItem[T] | StreamRestart]: ...
    @overload
    def stream[T](
        self, *, after: str | None = None, timeout: Duration = ..., yields: type[T]
    ) -> AsyncGenerator[StreamItem[T] | StreamRestart]: ...
    def stream(
        self, *, after: str | None = None, timeout: Duration = STREAM_TIMEOUT_S, yields: Any = None
    ) -> AsyncGenerator[StreamItem[Any] | StreamRestart]:
        """Iterate over the items of a generator task, in order, until the task finishes.

        If the task runs again, its items start over, and a `StreamRestart` precedes them::

            async for item in handle.stream():
                text = "" if isinstance(item, StreamRestart) else text + item.value

        If the task does not succeed, the iteration raises the same error as `result`, after the last item.

        Args:
            after: The `cursor` of the last item that was received. By default, the stream is read from its start.
            timeout: The maximum time to wait for each item, in seconds. Defaults to five minutes.
            yields: The type to decode the values as. Defaults to the task's annotation, if it is known.

        Returns:
            An iterator that yields a `StreamItem` for each value, and a `StreamRestart` before each further run.

        Raises:
            InvalidCursor: `after` is not a cursor. This call checks its format, before the iteration starts.
            StreamLost: The store does not have the rest of the stream.
            ResultTimeout: No item arrived within the timeout, or the store was unreachable for that long.
            ResultExpired: The task has finished, but its result has expired. This is a subclass of `ResultTimeout`.
            WireError: A value does not match the expected type.
            UsageError: The task is not a generator, or streams cannot be read in this context.
        """
        return self._stream(start_stream(self, after), timeout, yields)

    async def _stream(
        self, cursor: Cursor, timeout: Duration, yields: Any
    ) -> AsyncGenerator[StreamItem[Any] | StreamRestart]:
        while page := await next_page(self, cursor, timeout):
            for item in cursor.advance(page, partial(decode_item, self, yields)):
                yield item

    @must_await("service.blocking.handle(id).signal(...)")
    async def signal(self, name: str, value: object = None) -> None:
        """Send a value to the task's `Context.wait_for` with the same name.

        When this method returns, the signal is stored, even if the task has not reached its wait or has not started.
        Each name receives one value, which is safe to send again. The task's ID is not checked, because a queued task
        cannot be distinguished from an unknown one.

        Args:
            name: The name of the wait.
            value: The value, which must not contain files or exceed 64 KiB as JSON.

        Raises:
            SignalRejected: The task has finished, the wait has timed out or has another value, or the value does not
                match the type that the task is waiting for.
            UsageError: The handle does not belong to a service.
        """
        send = getattr(self._client, "signal", None)
        if send is None:
            raise UsageError(f"{self} cannot receive a signal through this handle; use service.handle(id).signal(...)")
        try:
            encoded = encode_untyped(value)
        except BAD_VALUE as error:
            raise SignalRejected(f"signal {name!r}: the value cannot be sent: {reason(error)}") from error
        await send(self.id, name, encoded)

    @must_await("service.blocking.handle(id).cancel()")
    async def cancel(self) -> Cancellation:
        """Cancel the task, whether it is queued, delayed or running.

        When this method returns, the task is recorded as `cancelled` and will not start. A running task is stopped,
        unless it is a synchronous function in a thread. Threads cannot be stopped, and the returned `note` reports
        this. A task that has already finished keeps its result. It is safe to call this method more than once.

        Returns:
            The outcome of the cancellation, including the task's state and the worker that held it.

        Raises:
            BusUnavailable: The cancellation is stored, but the workers could not be notified. Call `cancel` again.
            StoreUnavailable: The cancellation could not be stored. Call `cancel` again.
            TaskResultError: The handle refers to a flow, and the store has no record of that flow.
        """
        result_ttl = self._task.settings.result_ttl if self._task else None
        return await self._client.cancel(self.id, name=self.name, result_ttl=result_ttl)


def start_stream(handle: Handle[Any], after: str | None) -> Cursor:
    """Check the arguments of `Handle.stream`, and return the position at which it starts."""
    task = handle._task  # pyright: ignore[reportPrivateUsage]
    if task is not None and not task.is_generator:
        raise UsageError(f"task {task.name} has no stream, because it is not a generator; use result() instead")
    return Cursor.parse(after)


async def next_page(handle: Handle[Any], cursor: Cursor, timeout: Duration) -> StreamPage | None:
    """Wait for the next items of a stream. Return `None` at its end, or raise the errors of `Handle.stream`."""
    read = getattr(handle._client, "read_stream", None)  # pyright: ignore[reportPrivateUsage]
    if read is None:
        raise UsageError(f"the stream of {handle} cannot be read through this handle; use service.handle(id).stream()")
    timeout_s = to_seconds(timeout)
    page: StreamPage = await read(handle.id, cursor.run, cursor.number, timeout_s)
    if page.run:
        return page
    if page.result is not None:
        handle._is_read = True  # pyright: ignore[reportPrivateUsage]
        _value(page.result)
        return None
    if page.is_missing:
        raise StreamLost(f"the store has no stream for {handle}, and the task has not restored it in {timeout_s:g} s")
    cause = page.problem or "the task may still run; pass the last cursor as `after` to continue"
    raise ResultTimeout(f"no item from {handle} within {timeout_s:g} s; {cause}")


def decode_item(handle: Handle[Any], yields: Any, item: bytes) -> Any:
    """Decode an item as `yields`, or by default as the task's annotation. Raises `WireError`."""
    task = handle._task  # pyright: ignore[reportPrivateUsage]
    if yields is None:
        yields = task.yields if task else Any
    try:
        return decode_value(Raw(item), yields)
    except BAD_VALUE as error:
        raise WireError(f"an item of {handle} does not match the expected type: {reason(error)}") from error


def use_prefetched(handle: Handle[Any], result: TaskResult, returns: Any) -> Any:
    """Return the value of a handle's prefetched result. Unlike `Handle.result`, this needs no event loop."""
    handle._is_read = True  # pyright: ignore[reportPrivateUsage]
    handle.prefetched = None
    return handle._decode(_value(result), returns)  # pyright: ignore[reportPrivateUsage]


async def encoded_value(handle: Handle[Any], result: TaskResult) -> Raw:
    """Return the JSON of a result's value without downloading its payloads. Raises the errors of `Handle.result`."""
    return await handle._value_of(result)  # pyright: ignore[reportPrivateUsage]


def decode_encoded(handle: Handle[Any], value: Raw) -> Any:
    """Decode the JSON that `encoded_value` has returned, once its payloads are downloaded. Raises `WireError`."""
    return handle._decode(value, None)  # pyright: ignore[reportPrivateUsage]


def unread_ttl_s(handle: Handle[Any], default_s: float) -> float | None:
    """Return the time to live of a handle's result in seconds, or `None` if the result has been read."""
    if handle._is_read:  # pyright: ignore[reportPrivateUsage]
        return None
    task = handle._task  # pyright: ignore[reportPrivateUsage]
    if task and task.settings.result_ttl:
        return task.settings.result_ttl
    return default_s


def _value(result: TaskResult) -> Raw:
    """Return the value of a successful task, or raise the error that corresponds to the task's state."""
    error = result.error
    text = error.message if error else ""
    task = f"{result.name} {result.task_id}".lstrip()  # A task that was cancelled by ID has no name.
    match result.state:
        case "succeeded" if result.note is not None:
            raise TaskResultError(f"{task} succeeded, but its value could not be stored: {result.note}")
        case "succeeded":
            return Raw(b"null") if result.value is None else result.value
        case "worker_lost":
            raise WorkerLost(f"{task} failed permanently: {text}")
        case "expired":
            raise TaskExpired(f"{task} expired: {text}")
        case "cancelled" if result.code == "replaced":
            raise TaskReplaced(f"{task} was replaced by a newer task (keep_latest or debounce_s)")
        case "cancelled":
            raise TaskCancelled(f"{task} was cancelled")
        case "failed":
            if error is None:
                raise TaskFailed("unknown", text, task_id=result.task_id, traceback=None)
            current_secrets().add(error.secrets)
            raise TaskFailed(error.type, text, task_id=result.task_id, traceback=error.traceback)
