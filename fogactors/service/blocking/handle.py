"""Synchronous handles for submitted tasks and flows."""

from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Iterator,
)
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, Self, overload

from fogactors.service.blocking.loop import check_thread
from fogactors.tasks.client.prefetch import Prefetcher, prefetch
from fogactors.tasks.define import handle as tasks
from fogactors.tasks.define.stream import STREAM_TIMEOUT_S, Cursor, StreamItem, StreamRestart
from fogactors.util.durations import Duration
from fogactors.util.forks import Process, current_process
from fogactors.util.hints import CeleryMethod
from fogactors.wire.messages import TaskResult
from fogactors.wire.operations import Cancellation, TaskStatus
lazy from fogactors.features.flows.handle import FlowHandle
lazy from fogactors.features.flows.model import StepStatus
lazy from fogactors.tasks.define.task import Work


class RunOnClient(Protocol):
    """A function that passes a handle's client to an asynchronous function, and blocks until that function returns."""

    def __call__[T](self, function: Callable[[Any], Awaitable[T]]) -> T: ...


class BlockingHandle[R](str):
    """A synchronous handle for a submitted task.

    The handle is a `str` subclass whose value is the task ID. Its methods behave like those of `fogactors.Handle` and
    raise the same errors.
    """

    _run: RunOnClient
    _handle: tasks.Handle[R]
    prefetcher: Prefetcher
    """The state of this handle's prefetching.

    :meta private:
    """

    if not TYPE_CHECKING:
        get = CeleryMethod("`handle.result(timeout)`", "handle")

    def __new__(cls, run: RunOnClient, handle: tasks.Handle[R]) -> Self:
        self = super().__new__(cls, handle.id)
        self._run = run
        self._handle = handle
        self.prefetcher = Prefetcher(handle)
        return self

    def __repr__(self) -> str:
        return f"<Handle {self}>"

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Copy or pickle the handle as a plain task ID, because the connection cannot be copied or pickled."""
        return str, (self.id,)

    @property
    def id(self) -> str:
        """The task ID as a plain string."""
        return self._handle.id

    @overload
    def result[T](self: BlockingHandle[Work[T]], timeout: Duration) -> T: ...
    @overload
    def result(self: BlockingHandle[AsyncIterator[Any]] | BlockingHandle[Iterator[Any]], timeout: Duration) -> None: ...
    @overload
    def result(self, timeout: Duration) -> R: ...
    @overload
    def result[T](self, timeout: Duration, *, returns: type[T]) -> T: ...
    def result(self, timeout: Duration, *, returns: Any = None) -> Any:
        """Wait for the task to finish, and return its result.

        Args:
            timeout: The maximum time to wait, in seconds.
            returns: The type to decode the result as. Use it if the task's definition is not available in this process.

        Returns:
            The task's return value.

        Raises:
            TaskFailed: The task raised an exception and has no retries left.
            ResultTimeout: The task did not finish in time. See `fogactors.Handle.result` for other errors.
        """
        if self.prefetcher.should_wait_for_push(timeout):
            check_thread()
            self.prefetcher.wait_for_push()
        self.prefetcher.read_ahead(self._prefetch)

        prefetched = self._handle.prefetched
        if prefetched is None:
            return self._ask(lambda handle: handle.result(timeout, returns=returns))
        check_thread()
        return tasks.use_prefetched(self._handle, prefetched, returns)

    def outcome(self, timeout: Duration) -> TaskResult:
        """Wait for the task to finish, and return its outcome.

        Args:
            timeout: The maximum time to wait, in seconds.

        Returns:
            The task's final state, with its value or error. A failed task does not raise an exception.

        Raises:
            ResultTimeout: The task did not finish in time, or the store was unavailable.
        """
        return self._ask(lambda handle: handle.outcome(timeout))

    def status(self) -> TaskStatus:
        """Return the task's current state and progress."""
        return self._ask(lambda handle: handle.status())

    def progress(self) -> Generator[TaskStatus]:
        """Yield the task's current status, and then each change until the task finishes."""
        # A forked process must not resume its parent's generator, which uses the parent's connection.
        updates: dict[Process, AsyncGenerator[TaskStatus]] = {}

        async def next_status(handle: tasks.Handle[R]) -> TaskStatus | None:
            statuses = updates.setdefault(current_process(), handle.progress())
            return await anext(statuses, None)

        while (status := self._ask(next_status)) is not None:
            yield status

    @overload
    def stream[T](
        self: BlockingHandle[AsyncIterable[T]], *, after: str | None = None, timeout: Duration = ...
    ) -> Generator[StreamItem[T] | StreamRestart]: ...
    @overload
    def stream[T](
        self: BlockingHandle[Iterable[T]], *, after: str | None = None, timeout: Duration = ...
    ) -> Generator[StreamItem[T] | StreamRestart]: ...
    @overload
    def stream[T](
        self, *, after: str | None = None, timeout: Duration = ..., yields: type[T]
    ) -> Generator[StreamItem[T] | StreamRestart]: ...
    def stream(
        self, *, after: str | None = None, timeout: Duration = STREAM_TIMEOUT_S, yields: Any = None
    ) -> Generator[StreamItem[Any] | StreamRestart]:
        """Iterate over the items of a generator task, in order, until the task finishes.

        Args:
            after: The `cursor` of the last item that was received. By default, the stream is read from its start.
            timeout: The maximum time to wait for each item, in seconds. Defaults to five minutes.
            yields: The type to decode the values as. Defaults to the task's annotation, if it is known.

        Returns:
            An iterator that yields a `StreamItem` for each value, and a `StreamRestart` before each further run.

        Raises:
            TaskFailed: The task has failed. See `fogactors.Handle.stream` for other errors.
        """
        return self._stream(tasks.start_stream(self._handle, after), timeout, yields)

    def _stream(self, cursor: Cursor, timeout: Duration, yields: Any) -> Generator[StreamItem[Any] | StreamRestart]:
        while page := self._ask(lambda handle: tasks.next_page(handle, cursor, timeout)):
            yield from cursor.advance(page, partial(tasks.decode_item, self._handle, yields))

    def signal(self, name: str, value: object = None) -> None:
        """Send a value to the task's `Context.wait_for` with the same name.

        Args:
            name: The name of the wait.
            value: The value to send.

        Raises:
            SignalRejected: The task cannot receive this value. See `fogactors.Handle.signal`.
        """
        self._ask(lambda handle: handle.signal(name, value))

    def cancel(self) -> Cancellation:
        """Cancel the task, whether it is queued or running.

        Returns:
            The task's state after the request, and whether a worker had already received the task.
        """
        return self._ask(lambda handle: handle.cancel())

    def _prefetch(self, handles: list[tasks.Handle[Any]]) -> int:
        return self._run(lambda service: prefetch(service.read_many, handles))

    def _ask[T](self, function: Callable[[tasks.Handle[R]], Awaitable[T]]) -> T:
        return self._run(lambda submitter: function(self._handle.of(submitter)))


class BlockingFlowHandle[R](BlockingHandle[R]):
    """A synchronous handle for a submitted flow. Its methods behave like those of `fogactors.FlowHandle`."""

    _flow: "FlowHandle[R]"

    def __new__(cls, run: RunOnClient, handle: FlowHandle[R]) -> Self:
        self = super().__new__(cls, run, handle)
        self._flow = handle
        return self

    def steps(self) -> list[StepStatus]:
        """Return the state of each step in the flow."""

        async def read(_client: object) -> list[StepStatus]:
            return [step async for step in self._flow.steps()]

        return self._run(read)

    def resume(self) -> bool:
        """Resume a failed flow from the steps that failed. See `FlowHandle.resume` for details.

        Returns:
            Whether this call resumed the flow. It is false if the flow is running, has succeeded or was cancelled.

        Raises:
            FlowNotResumable: The flow has expired or was evicted, or it was not submitted completely.
            StoreFull: Flows have reached their share of the store's memory. The flow is unchanged.
            StoreUnavailable: The store is unreachable.
        """
        return self._run(lambda _: self._flow.resume())
