"""The handle of a submitted task: wait for its result, follow it, cancel it."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, Self, TypeVar, overload

from msgspec import Raw

from fogactors.calls import BAD_VALUE, from_json, reason
from fogactors.errors import (
    ResultTimeout,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskResultError,
    WireError,
    WorkerLost,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from fogactors.messages import TaskResult
    from fogactors.tasks.client.tracker import Cancellation, TaskStatus
    from fogactors.tasks.task import TaskDef


POLL_S: Final = 1.0
"""How often `progress` asks the worker, in seconds."""

R = TypeVar("R")
T = TypeVar("T")


class TaskClient(Protocol):
    """The methods that a handle needs of its service, submitter or task queue."""

    async def wait(self, task_id: str, timeout: float) -> TaskResult: ...
    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation: ...
    async def where(self, task_id: str) -> TaskStatus: ...


class Handle(str, Generic[R]):
    """A submitted task: its id, as text, with methods.

    `service.handle(id)` makes one of any id, in any process, for as long as results are kept. While the store cannot be
    reached, the methods raise `StoreUnavailable` unless they say otherwise.

    Attributes:
        name: the task's name; empty where only the id is known.
    """

    name: str
    _task: TaskDef[..., R] | None
    _submitter: TaskClient
    _returns: Any = Any
    """The type of the result, if there is no `_task`."""

    def __new__(cls, id: str, task: TaskDef[..., R] | None, submitter: TaskClient, *, name: str = "") -> Self:  # noqa: A002
        self = super().__new__(cls, id)
        self.name = name
        self._task = task
        self._submitter = submitter
        return self

    def __repr__(self) -> str:
        return f"<Handle {self}>"

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Copy and pickle the id alone: the connection stays here."""
        return str, (self.id,)

    @property
    def id(self) -> str:
        """The id as plain text."""
        return str.__str__(self)

    def of(self, submitter: TaskClient) -> Handle[R]:
        """Return a handle of the same task that asks another submitter."""
        return Handle(self.id, self._task, submitter, name=self.name)

    async def outcome(self, timeout: float) -> TaskResult:
        """Return how the task ended, as data. A failed task raises nothing here.

        Args:
            timeout: seconds.

        Raises:
            ResultTimeout: it has not ended in time, or the store cannot be reached.
            SubmitterClosed: the connection was closed meanwhile.
            ConfigError: a task queue without a store keeps no results.
        """
        return await self._submitter.wait(self.id, timeout)

    @overload
    async def result(self, timeout: float) -> R: ...
    @overload
    async def result(self, timeout: float, *, returns: type[T]) -> T: ...
    async def result(self, timeout: float, *, returns: Any = None) -> Any:
        """Return what the task returned.

        Args:
            timeout: seconds.
            returns: the type to decode it as, where the task's own function is not known here.

        Raises:
            TaskFailed: it raised, and its attempts are used up. Carries the remote type, text and traceback.
            WorkerLost: it took its worker down too often.
            TaskExpired, TaskCancelled: it was not run to its end.
            TaskResultError: it succeeded, and its value could not be stored.
            WireError: the result is of another type.
            ResultTimeout, SubmitterClosed, ConfigError: as `outcome`.
        """
        value = await self._value_of(await self.outcome(timeout))
        if self._task is not None and returns is None:
            return self._task.decode_result(value)
        try:
            return from_json(value, self._returns if returns is None else returns)
        except BAD_VALUE as error:
            raise WireError(
                f"task {self.name} {self}: its result is not what was asked for: {reason(error)}"
            ) from error

    async def _value_of(self, result: TaskResult) -> Raw:
        return _value(result)

    async def status(self) -> TaskStatus:
        """Return the state and the progress of the task.

        If no worker has it, this takes a second: it is then queued, delayed or unknown. A task that a worker has is
        found even without the store.

        Raises:
            BusUnavailable: the workers cannot be asked.
        """
        return await self._submitter.where(self.id)

    async def progress(self) -> AsyncGenerator[TaskStatus]:
        """Yield the status now, after each change, and at the end: `async for status in handle.progress()`.

        A task reports its progress with `ctx.progress(0.5, "half way")`. Raises what `status` and `outcome` raise.
        """
        known: object = None
        while True:
            status = await self.status()
            news = (status.state, status.attempts, status.worker, status.progress, status.note)
            if news != known:
                known = news
                yield status
            if status.is_finished:
                return
            with suppress(ResultTimeout):  # returns early when the task ends
                await self.outcome(POLL_S)

    async def cancel(self) -> Cancellation:
        """Cancel the task, wherever it is. Idempotent.

        When this returns, the task is stored as `cancelled` and will not start any more. If it runs, it is cancelled;
        a plain function in a thread cannot be stopped, and the answer says so. A task that has ended keeps its result.

        Raises:
            BusUnavailable: the workers could not be told; cancel it again.
        """
        return await self._submitter.cancel(self.id, name=self.name)


def _value(result: TaskResult) -> Raw:
    """Return the value of a task that succeeded. Raises an error for every other state."""
    error = result.error
    text = error.message if error else ""
    task = f"{result.name} {result.task_id}".lstrip()  # a task that was cancelled by its id has no name
    match result.state:
        case "succeeded" if result.note is not None:
            raise TaskResultError(f"{task} succeeded, its value could not be stored: {result.note}")
        case "succeeded":
            return result.value if result.value is not None else Raw(b"null")
        case "worker_lost":
            raise WorkerLost(f"{task} was given up: {text}")
        case "expired":
            raise TaskExpired(f"{task} expired: {text}")
        case "cancelled":
            raise TaskCancelled(f"{task} was cancelled")
        case "failed":
            kind, trace = (error.type, error.traceback) if error else ("unknown", None)
            raise TaskFailed(kind, text, task_id=result.task_id, traceback=trace)
