"""The log events of a tree of actors, each a frozen value.

Log lines and metrics are derived from these in `observe`; nothing in `core` logs. `at` is the event loop's
clock in seconds, `path` the actor's place in the tree (`root/executor/link`). `level` is the log level.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from fogactors.core.failure import failure_of


@dataclass(frozen=True, slots=True)
class Exit:
    """Why an actor ended.

    `returned`: of its own accord; `stopped`: it was asked to; `failed`: it raised `error`; `killed`: it was cancelled.
    """

    kind: Literal["returned", "stopped", "failed", "killed"]
    error: BaseException | None = None

    @property
    def is_failure(self) -> bool:
        """Return whether a `transient` child is restarted after it."""
        return self.kind in ("failed", "killed")

    def __str__(self) -> str:
        return f"failed: {type(self.error).__name__}: {self.error}" if self.error is not None else self.kind


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorEvent:
    """An event of one actor."""

    path: str
    at: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorStarted(ActorEvent):
    """An incarnation is up. The first is number 1."""

    incarnation: int
    duration_s: float

    level = "debug"


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorExited(ActorEvent):
    """An incarnation that was up has ended."""

    incarnation: int
    exit: Exit

    level = "debug"


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartFailed(ActorEvent):
    """An incarnation did not come up; it is tried again within the restart intensity. `pauses`: how many pauses in a
    row did not help."""

    incarnation: int
    error: BaseException
    pauses: int = 0

    level = "warning"


@dataclass(frozen=True, slots=True, kw_only=True)
class SupervisorPaused(ActorEvent):
    """`child` failed more often than the restart intensity allows; it is tried again in `delay_s`."""

    child: str
    delay_s: float
    pauses: int

    level = "warning"


@dataclass(frozen=True, slots=True, kw_only=True)
class SupervisorEscalated(ActorEvent):
    """`child` failed more often than the restart intensity allows; the supervisor stops its children and fails."""

    child: str
    restarts: int
    period_s: float

    level = "error"


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildStuck(ActorEvent):
    """The actor was cancelled and did not end: it shields itself or blocks. Nothing takes its place."""

    waited_s: float

    level = "error"


@dataclass(frozen=True, slots=True, kw_only=True)
class MailboxOverflow(ActorEvent):
    """A message was refused or, under `drop_oldest`, lost. Emitted at the 1st, 2nd, 4th, 8th ..., so that a flood stays
    cheap."""

    policy: str
    total: int

    level = "warning"


@dataclass(frozen=True, slots=True, kw_only=True)
class MessagesDiscarded(ActorEvent):
    """Messages were left in the mailbox when the actor ended. Each ask among them was answered `ActorDead`."""

    tells: int
    asks: int

    level = "debug"


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriberFailed(ActorEvent):
    """A subscriber of these events raised and was removed: an observer must not stop what it observes."""

    error: BaseException

    level = "error"


class Events:
    """Hands each event to every subscriber that wants it, at once and in order of subscription. Subscribers are plain
    functions that do not block."""

    def __init__(self) -> None:
        self._subscribers: dict[Callable[[object], None], Callable[[type], bool]] = {}
        # By type: there are few types, and events come with every task.
        self._of_type: dict[type, tuple[Callable[[object], None], ...]] = {}

    def subscribe(
        self, subscriber: Callable[[object], None], wants: Callable[[type], bool] = lambda _: True
    ) -> Callable[[], None]:
        """Call `subscriber` with each event from now on. Return the function that ends the subscription.

        Args:
            subscriber: the function.
            wants: returns whether it wants events of a type. Asked once for each type.
        """
        self._subscribers[subscriber] = wants
        self._of_type.clear()
        return lambda: self._remove(subscriber)

    def _remove(self, subscriber: Callable[[object], None]) -> None:
        self._subscribers.pop(subscriber, None)
        self._of_type.clear()

    def emit(self, event: object) -> None:
        """Hand an event to every subscriber that wants it."""
        kind = type(event)
        subscribers = self._of_type.get(kind)
        if subscribers is None:
            subscribers = tuple(each for each, wants in self._subscribers.items() if wants(kind))
            self._of_type[kind] = subscribers
        for subscriber in subscribers:
            try:
                subscriber(event)
            except BaseException as error:
                if failure_of(error) is None:
                    raise
                if subscriber not in self._subscribers:
                    continue  # it left by itself, or failed on an event within this one
                self._remove(subscriber)
                self.emit(SubscriberFailed(path=repr(subscriber), at=getattr(event, "at", 0.0), error=error))
