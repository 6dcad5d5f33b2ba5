"""The rules for the key of a unique task, which submitters and executors share. See `fogactors.store.unique`."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from fogactors.wire.messages import TaskMessage

QUEUED_S: Final = 86_400.0
"""How long a unique task may wait in its queue, in addition to `unique_s`, before it is presumed lost, in seconds."""


def scoped_key(scope: str, task: TaskMessage) -> str:
    """Return a task's idempotency key as it is stored, prefixed with the scope and the task name."""
    # Task names and scopes cannot contain spaces, so joining them with spaces is unambiguous.
    return f"{scope} {task.name} {task.idempotency_key}" if scope else f"{task.name} {task.idempotency_key}"


def lock_s(task: TaskMessage, busy_s: float) -> float:
    """Return how long to lock the key of a task that is about to run, or to be delayed, for `busy_s` seconds."""
    return busy_s + (task.unique_s or 0.0) + QUEUED_S


def deadline_of(task: TaskMessage) -> float:
    """Return the store's steady time by which a waiting task must start, or 0 if it cannot expire."""
    return task.deadline.timestamp() - (task.clock_offset or 0.0) if task.deadline and task.attempt == 1 else 0.0


def window_s(task: TaskMessage, now: datetime) -> float:
    """Return the remaining seconds of a task's time window, or at most 0 if it has no window or it has expired."""
    if task.unique_until != "window":
        return 0.0
    return (task.unique_s or 0.0) - max(0.0, (now - task.created).total_seconds())
