"""The context of a running task: its id, its attempt, its progress and its steps."""

from __future__ import annotations

import logging
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, overload
from weakref import WeakValueDictionary

from msgspec import Struct

from fogactors.errors import TaskDefinitionError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from fogactors.messages import TaskMessage
    from fogactors.tasks.steps import Step


P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound="Callable[..., Any]")

NOTE_LIMIT: Final = 500
"""Characters of a progress note. It is part of every answer about the task."""


def step_decoder(decode: Callable[[Any, bytes, partial[Any]], Any]) -> Callable[[F], F]:
    """Specify how `Context.step` decodes the result of a method whose return annotation is not enough.

    For example, a handle is stored as an ID, and must be attached to its service again.

    Args:
        decode: takes the method's object, the stored JSON and the step's call, and returns the result.
    """

    def mark(method: F) -> F:
        vars(method)["step_decoder"] = decode
        return method

    return mark


class ProgressReporter:
    """The progress of running work."""

    __slots__ = ("__weakref__", "note", "progress_value")

    def __init__(self) -> None:
        self.progress_value: float | None = None
        self.note = ""

    def progress(self, value: float, note: str = "") -> None:
        """Report how far the work is, for everyone who asks for its status.

        The progress is only kept in memory, so this may be called from any thread and as often as needed.

        Args:
            value: from 0 to 1.
            note: the same in words, at most 500 characters.

        Raises:
            ValueError: `value` is another number.
        """
        if not 0 <= value <= 1:
            raise ValueError(f"progress is a number from 0 to 1, not {value!r}")
        self.progress_value, self.note = float(value), note[:NOTE_LIMIT]


class AttemptInfo(Struct, frozen=True, array_like=True):
    """The data about one attempt that a worker process gets."""

    id: str = ""
    attempt: int = 1
    max_attempts: int = 1
    correlation_id: str = ""
    due: datetime | None = None

    @classmethod
    def of(cls, task: TaskMessage) -> AttemptInfo:
        """Return the data of the next attempt of a task."""
        return cls(task.id, task.attempt, max(1, task.max_attempts), task.correlation_id or task.id, task.due)


class Context(ProgressReporter):
    """The running attempt, as the task's own function sees it.

    The worker fills a parameter with the default `Context()`; callers leave it out. In a direct call, such as a unit
    test, the function gets the default.

    Attributes:
        id: the task's id; empty where it is no task.
        attempt: the number of this attempt, from 1.
        max_attempts: how many attempts there may be.
        correlation_id: the id of the conversation that the task belongs to. Everything that the task publishes and
            submits belongs to the same conversation.
        due: for the run of a schedule its due time in UTC, however late it starts; otherwise `None`.
        log: a standard logger with the task's name. Its messages are in the worker's log, with the task's ids.
    """

    __slots__ = ("_steps", "attempt", "correlation_id", "due", "id", "log", "max_attempts")

    def __init__(
        self,
        id: str = "",  # noqa: A002
        attempt: int = 1,
        max_attempts: int = 1,
        correlation_id: str = "",
        name: str = "",
        due: datetime | None = None,
    ) -> None:
        super().__init__()
        self.id = id
        self.attempt = attempt
        self.max_attempts = max_attempts
        self.correlation_id = correlation_id
        self.due = due
        self.log = logging.getLogger(name)
        self._steps: set[str] = set()

    def __repr__(self) -> str:
        return f"<Context of {self.id or 'no task'}, attempt {self.attempt}>"

    @overload
    async def step(self, name: str, fn: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    async def step(self, name: str, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    async def step(self, name: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function and store its result, or return the result that an earlier attempt has stored.

        A crash between the call and the storing runs the step again. In a direct call of the task nothing is stored.

        Args:
            name: identifies the step within its task; at most 200 characters.
            fn: an `async` function, or a plain one, which runs in a thread.
            args: its arguments.
            kwargs: the same, by name.

        Returns:
            The stored JSON, decoded by the return annotation of `fn`. A `submit` method returns its handle.

        Raises:
            TaskDefinitionError: the name is invalid or used twice, or the task runs in a worker process.
            TaskResultError: the result has no JSON form, is too large, or does not fit the annotation.
            StoreError: the store refuses, or was unavailable for a minute.
        """
        return await self._step(name, fn, args, kwargs).run()

    def blocking_step(self, name: str, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Do the same as `step` in a task that is a plain function. `fn` runs in the task's thread."""
        return self._step(name, fn, args, kwargs).run_blocking()

    def _step(self, name: str, fn: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Step:
        from fogactors.tasks.steps import Step  # here, so that worker processes start without anyio

        if not callable(fn):
            raise TaskDefinitionError(f"step {name!r}: pass the function and its arguments: ctx.step(name, fn, a, b)")
        return Step(self.id, self._steps, name, partial(fn, *args, **kwargs))

    @classmethod
    def of(cls, about: AttemptInfo, name: str) -> Context:
        """Return the context of one attempt, and make its progress available to `progress_of`."""
        context = cls(about.id, about.attempt, about.max_attempts, about.correlation_id, name, about.due)
        keep(about.id, context)
        return context


_running: Final[WeakValueDictionary[str, ProgressReporter]] = WeakValueDictionary()
"""The running tasks by id. An entry disappears when the task's function has released its context."""


def keep(task_id: str, reporting: ProgressReporter) -> None:
    """Make the progress of a task available to `progress_of`, for as long as `reporting` exists."""
    _running[task_id] = reporting


def progress_of(task_id: str) -> tuple[float | None, str]:
    """Return the progress and the note of a task that runs in this process; `(None, "")` if it has reported none."""
    reporting = _running.get(task_id)
    return (None, "") if reporting is None else (reporting.progress_value, reporting.note)
