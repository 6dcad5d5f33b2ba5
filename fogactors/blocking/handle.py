"""The handle of a submitted task, for programs without `await`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any, Generic, Self, TypeVar, cast, overload

from fogactors.blocking.facade import Facade
from fogactors.messages import TaskResult
from fogactors.store.flows import StepStatus
from fogactors.tasks.client import handle as tasks
from fogactors.tasks.client.tracker import Cancellation, TaskStatus
from fogactors.tasks.flows import handle as flows

R = TypeVar("R")
T = TypeVar("T")


class BlockingHandle(str, Generic[R]):
    """A submitted task: its id, as text, with methods. They do and raise what those of `fogactors.Handle` do."""

    _facade: Facade[Any]
    _handle: tasks.Handle[R]

    def __new__(cls, facade: Facade[Any], handle: tasks.Handle[R]) -> Self:
        self = super().__new__(cls, handle.id)
        self._facade = facade
        self._handle = handle
        return self

    def __repr__(self) -> str:
        return f"<Handle {self}>"

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Copy and pickle the id alone: the connection stays here."""
        return str, (self.id,)

    @property
    def id(self) -> str:
        """The id as plain text."""
        return self._handle.id

    @overload
    def result(self, timeout: float) -> R: ...
    @overload
    def result(self, timeout: float, *, returns: type[T]) -> T: ...
    def result(self, timeout: float, *, returns: Any = None) -> Any:
        """Return what the task returned. `timeout`: seconds. `returns`: the type of it."""
        return self._ask(lambda handle: handle.result(timeout, returns=returns))

    def outcome(self, timeout: float) -> TaskResult:
        """Return how the task ended, as data. `timeout`: seconds."""
        return self._ask(lambda handle: handle.outcome(timeout))

    def status(self) -> TaskStatus:
        """Return where the task is, and how far."""
        return self._ask(lambda handle: handle.status())

    def progress(self) -> Generator[TaskStatus]:
        """Yield the status now, after each change, and at the end."""
        updates: AsyncGenerator[TaskStatus] | None = None

        async def following(handle: tasks.Handle[R]) -> TaskStatus | None:
            nonlocal updates
            updates = updates or handle.progress()
            return await anext(updates, None)

        while (status := self._ask(following)) is not None:
            yield status

    def cancel(self) -> Cancellation:
        """End the task as `cancelled`, wherever it is."""
        return self._ask(lambda handle: handle.cancel())

    def _ask(self, function: Callable[[tasks.Handle[R]], Awaitable[T]]) -> T:
        return self._facade.ask(lambda submitter: function(self._handle.of(submitter)))


class BlockingFlowHandle(BlockingHandle[R]):
    """A submitted flow. The methods do and raise what those of `fogactors.FlowHandle` do."""

    def steps(self) -> list[StepStatus]:
        """Return the state of each step."""

        async def read(handle: tasks.Handle[R]) -> list[StepStatus]:
            return [step async for step in cast("flows.FlowHandle[R]", handle).steps()]

        return self._ask(read)
