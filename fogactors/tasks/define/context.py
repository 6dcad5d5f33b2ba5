"""The context of a running task, which provides its ID, attempt number and progress reporting."""

import logging
from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, Self
from weakref import WeakValueDictionary

from msgspec import Struct

from fogactors.payloads.private import DirectoryFinder
lazy from fogactors.wire.messages import TaskMessage

NOTE_LIMIT: Final = 500
"""The maximum length of a progress note, in characters. The note is part of the task's status."""

current_node: Final = ContextVar("fogactors node", default="")
"""The name of the node whose executor is running the current task."""


def step_decoder[F: Callable[..., Any]](decode: Callable[[Any, bytes, partial[Any]], Any]) -> Callable[[F], F]:
    """Register a decoder for a method whose step result cannot be decoded from its return annotation alone.

    For example, a handle is stored as an ID, so it must be reattached to its service when it is decoded.

    Args:
        decode: A function that takes the method's instance, the stored JSON and the step's call, and returns the
            decoded result.
    """

    def mark(method: F) -> F:
        vars(method)["step_decoder"] = decode
        return method

    return mark


class ProgressReporter:
    """An object that records the latest progress reported by a running task or handler."""

    __slots__ = ("__weakref__", "note", "on_progress", "progress_value")

    def __init__(self) -> None:
        self.progress_value: float | None = None
        self.note = ""
        self.on_progress: Callable[[float, str], None] | None = None

    def progress(self, value: float, note: str = "") -> None:
        """Report progress, which callers can read from the task's status.

        This method does no I/O, so you can call it from any thread and as often as you like. The worker copies the
        latest progress to the store in the background.

        Args:
            value: The fraction of the work that is complete, from 0 to 1.
            note: A description of the current progress. It is truncated to 500 characters.

        Raises:
            ValueError: `value` is not between 0 and 1.
        """
        if not 0 <= value <= 1:
            raise ValueError(f"progress must be a number from 0 to 1, not {value!r}")
        # Replace surrogate characters, which occur in some file names, because they cannot be encoded as JSON.
        note = note[:NOTE_LIMIT].encode(errors="replace").decode()
        self.progress_value = float(value)
        self.note = note
        if self.on_progress is not None:
            self.on_progress(self.progress_value, self.note)


class AttemptInfo(Struct, frozen=True, array_like=True):
    """The details of one attempt, in the form that is sent to a child process."""

    id: str = ""
    attempt: int = 1
    max_attempts: int = 1
    correlation_id: str = ""
    due: datetime | None = None
    node: str = ""
    fingerprint: str | None = None
    submission: str | None = None
    generation: int = 0
    origin: str | None = None

    @classmethod
    def of(cls, task: TaskMessage) -> AttemptInfo:
        """Return the details of a task's next attempt."""
        return cls(
            id=task.id,
            attempt=task.attempt,
            max_attempts=max(1, task.max_attempts),
            correlation_id=task.correlation_id or task.id,
            due=task.due,
            node=current_node.get(),
            fingerprint=task.fingerprint,
            submission=task.submission,
            generation=task.generation,
            origin=task.site,
        )


class AttemptContext(ProgressReporter):
    """Information about the current attempt of a task. Applications use its subclass, `fogactors.Context`.

    A parameter whose default is an instance of this class receives a new instance of the default's class.
    """

    __slots__ = (
        "_directories",
        "_fingerprint",
        "_generation",
        "_steps",
        "attempt",
        "correlation_id",
        "due",
        "id",
        "log",
        "max_attempts",
        "node",
        "origin",
    )

    def __init__(
        self,
        id: str = "",  # noqa: A002
        attempt: int = 1,
        max_attempts: int = 1,
        correlation_id: str = "",
        name: str = "",
        due: datetime | None = None,
        node: str = "",
        origin: str | None = None,
    ) -> None:
        """Create a context. Use `Context()` in a task's signature, or pass arguments to simulate an attempt in a test.

        Args:
            id: The ID of the task.
            attempt: The number of the attempt, starting at 1.
            max_attempts: The maximum number of attempts.
            correlation_id: The correlation ID of the task.
            name: The name of the logger in `log`. Defaults to the root logger.
            due: The time at which a scheduled run was due.
            node: The name of the node.
            origin: The name of the edge site that submitted the task.
        """
        super().__init__()
        self.id = id
        self.attempt = attempt
        self.max_attempts = max_attempts
        self.correlation_id = correlation_id
        self.due = due
        self.node = node
        self.origin = origin
        self.log = logging.getLogger(name)
        self._steps: set[str] = set()
        self._fingerprint: str | None = None
        self._generation = 0
        self._directories = DirectoryFinder()

    @property
    def scratch_dir(self) -> Path:
        """A private directory for this attempt's temporary files, which is created on first use.

        The worker removes it when the attempt finishes, even if the process is killed. A task can return a `File` from
        this directory. Raises `StoreFull` if the directory cannot be created.
        """
        return self._directories.require().scratch()

    def __repr__(self) -> str:
        return f"<Context of {self.id or 'no task'}, attempt {self.attempt}>"

    @classmethod
    def of(cls, about: AttemptInfo, name: str) -> Self:
        """Create the context of one attempt and register it for status queries. Workers use this method internally.

        Args:
            about: The details of the attempt.
            name: The name of the task, which is also used for its logger.

        Returns:
            The new context.
        """
        context = cls(about.id, about.attempt, about.max_attempts, about.correlation_id, name, about.due, about.node)
        context._fingerprint = about.fingerprint
        context._generation = about.generation
        context.origin = about.origin
        keep(about.id, context)
        return context


_running: Final[WeakValueDictionary[str, ProgressReporter]] = WeakValueDictionary()
"""The progress reporters of running tasks, keyed by task ID.

An entry is removed when the task function drops its last reference to its context.
"""


def keep(task_id: str, reporter: ProgressReporter) -> None:
    """Register a task's progress reporter so that `progress_of` can find it. Only a weak reference is kept."""
    _running[task_id] = reporter


def progress_of(task_id: str) -> tuple[float | None, str]:
    """Return the progress and note of a task running in this process, or `(None, "")` if it has reported none."""
    reporter = _running.get(task_id)
    if reporter is None:
        return None, ""
    return reporter.progress_value, reporter.note
