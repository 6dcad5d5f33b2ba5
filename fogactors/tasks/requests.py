"""The requests to a running executor: `await ref.ask(Pause())`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from msgspec import Struct

from fogactors.messages import UTC
from fogactors.tasks.task import Mode


class HeldTaskStatus(Struct, kw_only=True, frozen=True):
    """The state of a task that an executor holds.

    Attributes:
        since: when this attempt started, or when the task was delivered.
        mode: where the task runs. A cancel cannot stop a thread.
        worker: the executor, as `node/tier`.
        progress: the last progress that the task reported, from 0 to 1.
        note: the same in words.
    """

    state: Literal["running", "waiting"]
    name: str
    attempt: int
    since: UTC
    mode: Mode
    worker: str
    progress: float | None = None
    note: str = ""


class GetLoad(Struct, frozen=True):
    """A request for the `Load` of an executor."""


class Inspect(Struct, frozen=True):
    """A request for the `Inspection` of an executor."""


class Pause(Struct, frozen=True):
    """A request to accept no more tasks. Waiting tasks are handed back, running ones finish.

    The pause lasts until `Resume` or until the process ends. It survives a lost connection and a crash of the executor.
    """


class Resume(Struct, frozen=True):
    """A request to end a pause."""


class Refresh(Struct, frozen=True):
    """A request to load the cancelled tasks and the paused queues from the store again."""


class GetStatus(Struct, frozen=True):
    """A request for the `HeldTaskStatus` of a task. The answer is `None` if this executor does not hold it."""

    task_id: str


class Cancel(Struct, frozen=True):
    """A request to end a task as `cancelled` if this executor holds it, and not to run it if it is delivered later.

    The answer is that of `GetStatus`. A thread cannot be stopped and may run on.
    """

    task_id: str


@dataclass(slots=True)
class PauseState:
    """The pause of an executor, and the paused queues. Its restarts share this object, so that both survive them."""

    paused: bool = False
    queues: frozenset[str] = frozenset()
