"""The figures of a display, made from events: counts, a rate, and the last troubles."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from fogactors.core import (
    ActorExited,
    ChildStuck,
    Events,
    MailboxOverflow,
    RestartFailed,
    SubscriberFailed,
    SupervisorEscalated,
    SupervisorPaused,
)
from fogactors.messages import Reason, TaskState
from fogactors.observe.stats import Rate
from fogactors.roles.metrics.totals import Totals
from fogactors.tasks.event_log import describe
from fogactors.tasks.events import (
    ResultUnrecorded,
    TaskDeadLettered,
    TaskFinished,
    TaskRejected,
    ThreadAbandoned,
    WorkerCrashed,
)
from fogactors.tasks.logs import format_fields

RECENT: Final = 5
"""The number of troubles that are kept."""


@dataclass(frozen=True, slots=True)
class Trouble:
    """Something that somebody should see. `at`: UTC."""

    at: datetime
    text: str


class Board(Totals):
    """The totals of this process, with what only its display shows: `Board().attach(events)`.

    Args:
        now: returns the time of day in UTC.
    """

    def __init__(self, now: Callable[[], datetime] = lambda: datetime.now(UTC)) -> None:
        super().__init__()
        self._now = now
        self.rate = Rate()
        """Ended tasks per second. Its clock: seconds since the epoch."""
        self.given_up: Counter[Reason] = Counter()
        """Tasks that this process gave up on. `dead_letters` counts only where a reaper runs."""
        self.overflows: dict[str, int] = {}
        """Messages that a mailbox refused or dropped, by path."""
        self.troubles: Counter[type] = Counter()
        """Their number by class of event."""
        self.recent: deque[Trouble] = deque(maxlen=RECENT)

    def attach(self, events: Events) -> Callable[[], None]:
        """Count each of these events from now on. Return the function that ends it."""
        return events.subscribe(self.count)

    @property
    def ended(self) -> Counter[TaskState]:
        """The number of tasks that have ended, by state."""
        ended: Counter[TaskState] = Counter()
        for lane in self.queue_totals.values():
            ended.update(lane.ended)
        # Where no executor had the task when it ended, only its dead letter tells of it.
        return ended | Counter[TaskState]({"worker_lost": self.given_up["worker_lost"]})

    def count(self, event: object) -> None:
        """Count an event, and keep it if it is trouble."""
        super().count(event)
        if isinstance(event, TaskDeadLettered):
            self.given_up[event.reason] += 1
        if isinstance(event, (TaskFinished, TaskRejected)):
            self.rate.add(event.at.timestamp())
        elif isinstance(event, MailboxOverflow):
            self.overflows[event.path] = event.total
        elif _is_trouble(event):
            self.troubles[type(event)] += 1
            self.recent.append(Trouble(self._now(), _summary(event)))


def _summary(event: object) -> str:
    """Return an event as one line that starts with the essentials, because the terminal truncates it."""
    fields, _ = describe(event)
    subject, error = fields.pop("name", "") or fields.pop("actor"), fields.get("error", "").partition("\n")[0]
    fields.pop("traceback", None)
    return f"{type(event).__name__} {subject}: {error or format_fields(fields)}"


def _is_trouble(event: object) -> bool:
    match event:
        case ActorExited():
            return event.exit.is_failure
        case ResultUnrecorded():
            return event.away
        case _:
            return isinstance(event, _TROUBLES)


_TROUBLES: Final = (
    ChildStuck,
    RestartFailed,
    SubscriberFailed,
    SupervisorEscalated,
    SupervisorPaused,
    TaskDeadLettered,
    ThreadAbandoned,
    WorkerCrashed,
)
