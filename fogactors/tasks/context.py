"""The context of a running task: its id, its attempt and its progress."""

from __future__ import annotations

import logging
from datetime import datetime
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from msgspec import Struct

if TYPE_CHECKING:
    from fogactors.messages import Task


NOTE_LIMIT: Final = 500
"""Characters of a progress note. It is part of every answer about the task."""


class Reporting:
    """The progress of running work."""

    __slots__ = ("__weakref__", "note", "progress_made")

    def __init__(self) -> None:
        self.progress_made: float | None = None
        self.note = ""

    def progress(self, made: float, note: str = "") -> None:
        """Report how far the work is, for everyone who asks for its status.

        The progress is only kept in memory, so this may be called from any thread and as often as needed.

        Args:
            made: from 0 to 1.
            note: the same in words, at most 500 characters.

        Raises:
            ValueError: `made` is another number.
        """
        if not 0 <= made <= 1:
            raise ValueError(f"progress is a number from 0 to 1, not {made!r}")
        self.progress_made, self.note = float(made), note[:NOTE_LIMIT]


class About(Struct, frozen=True, array_like=True):
    """The data about one attempt that a worker process gets."""

    id: str = ""
    attempt: int = 1
    max_attempts: int = 1
    correlation_id: str = ""
    due: datetime | None = None

    @classmethod
    def of(cls, task: Task) -> About:
        """Return the data of the next attempt of a task."""
        return cls(task.id, task.attempt, max(1, task.max_attempts), task.correlation_id or task.id, task.due)


class Context(Reporting):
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

    __slots__ = ("attempt", "correlation_id", "due", "id", "log", "max_attempts")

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

    def __repr__(self) -> str:
        return f"<Context of {self.id or 'no task'}, attempt {self.attempt}>"

    @classmethod
    def of(cls, about: About, name: str) -> Context:
        """Return the context of one attempt, and make its progress available to `progress_of`."""
        context = cls(about.id, about.attempt, about.max_attempts, about.correlation_id, name, about.due)
        keep(about.id, context)
        return context


_running: Final[WeakValueDictionary[str, Reporting]] = WeakValueDictionary()
"""The running tasks by id. An entry disappears when the task's function has released its context."""


def keep(task_id: str, reporting: Reporting) -> None:
    """Make the progress of a task available to `progress_of`, for as long as `reporting` exists."""
    _running[task_id] = reporting


def progress_of(task_id: str) -> tuple[float | None, str]:
    """Return the progress and the note of a task that runs in this process; `(None, "")` if it has reported none."""
    reporting = _running.get(task_id)
    return (None, "") if reporting is None else (reporting.progress_made, reporting.note)
