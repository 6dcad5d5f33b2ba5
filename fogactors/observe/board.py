"""The figures of a display, made from events: counts, a rate, and the last errors."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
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
    ResultStoreUnavailable,
    TaskDeadLettered,
    TaskFinished,
    TaskRejected,
    ThreadAbandoned,
    WorkerCrashed,
)
from fogactors.tasks.logs import format_fields

RECENT: Final = 5
"""The number of errors that are kept."""


class Board(Totals):
    """The totals of this process, with what only its display shows: `Board().attach(events)`."""

    def __init__(self) -> None:
        super().__init__()
        self.rate = Rate()
        """Finished tasks per second. Its clock: seconds since the epoch."""
        self.dead_lettered: Counter[Reason] = Counter()
        """Tasks that this process dead-lettered. `dead_letters` counts only where a reaper runs."""
        self.overflows: dict[str, int] = {}
        """Messages that a mailbox rejected or dropped, by path."""
        self.errors: Counter[type] = Counter()
        """Their number by class of event."""
        self.recent: deque[tuple[datetime, str]] = deque(maxlen=RECENT)
        """The time and summary of the latest errors."""

    def attach(self, events: Events) -> Callable[[], None]:
        """Count each of these events from now on. Return the function that ends it."""
        return events.subscribe(self.count)

    @property
    def finished(self) -> Counter[TaskState]:
        """The number of tasks that have finished, by state."""
        finished: Counter[TaskState] = Counter()
        for totals in self.queue_totals.values():
            finished.update(totals.finished)
        # A task that no executor held when it finished is known only from its dead letter.
        return finished | Counter[TaskState]({"worker_lost": self.dead_lettered["worker_lost"]})

    def count(self, event: object) -> None:
        """Count an event, and keep it if it is an error."""
        super().count(event)
        if isinstance(event, TaskDeadLettered):
            self.dead_lettered[event.reason] += 1
        if isinstance(event, (TaskFinished, TaskRejected)):
            self.rate.add(event.at.timestamp())
        elif isinstance(event, MailboxOverflow):
            self.overflows[event.path] = event.total
        elif _is_error(event):
            self.errors[type(event)] += 1
            self.recent.append((datetime.now(UTC), _summary(event)))


def _summary(event: object) -> str:
    """Return an event as one line that starts with the essentials, because the terminal truncates it."""
    fields, _ = describe(event)
    subject, error = fields.pop("name", "") or fields.pop("actor"), fields.get("error", "").partition("\n")[0]
    fields.pop("traceback", None)
    return f"{type(event).__name__} {subject}: {error or format_fields(fields)}"


def _is_error(event: object) -> bool:
    return event.exit.is_failure if isinstance(event, ActorExited) else isinstance(event, _ERRORS)


_ERRORS: Final = (
    ChildStuck,
    RestartFailed,
    ResultStoreUnavailable,
    SubscriberFailed,
    SupervisorEscalated,
    SupervisorPaused,
    TaskDeadLettered,
    ThreadAbandoned,
    WorkerCrashed,
)
