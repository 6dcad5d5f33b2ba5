"""The rules of schedules. They change a `Schedule` in place, take the time as an argument, and do no I/O.

A due time moves through the fields of its schedule:

    next_due --claim--> waiting --the last run has ended--> outbox --the broker confirms--> gone

The claim and the outbox are one write to the store (the transactional outbox pattern). So a crash before the publish
loses nothing: another worker finds the outbox, and publishes it with the same task ids.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from fogactors.messages import TaskState
from fogactors.store.schedules import Definition, Schedule, ScheduleRun
from fogactors.tasks.schedules.timing import describe, due_since, next_due

ON_TIME_S: Final = 60
"""Seconds after which a due time is missed. A restart of the only worker takes less."""
PUBLISH: Final = timedelta(seconds=5)
"""The time that a worker has for its outbox, before any worker publishes it again."""
CHECK_RESULT: Final = timedelta(seconds=10)
"""How often the result of an unfinished run is looked up, so that it is seen before it expires."""
DECLARATION: Final = timedelta(seconds=60)
"""How long a definition from code or settings stays in force after a worker has confirmed it."""
QUEUED_S: Final = 3600
"""Seconds that a run may spend in queues before it is presumed lost."""


# -- log events; `fogactors.tasks.event_log` describes `level` and `logger`


class ScheduleEvent(Struct, frozen=True, kw_only=True):
    """An event of one schedule."""

    schedule: str

    logger = "fogactors.schedules"
    level = "warning"


class ScheduleChanged(ScheduleEvent, frozen=True, kw_only=True):
    """A worker has made the store agree with its code and settings."""

    change: str

    level = "info"


class RunSubmitted(ScheduleEvent, frozen=True, kw_only=True):
    """The broker has confirmed the task of a run."""

    task_id: str
    due: str

    level = "debug"


class RunsMissed(ScheduleEvent, frozen=True, kw_only=True):
    """No worker submitted runs `since` a due time. `dropped` due times get no run, `kept` ones get theirs now."""

    since: str
    dropped: int
    kept: int


class RunsSkipped(ScheduleEvent, frozen=True, kw_only=True):
    """Due times get no run, because the run `task_id` is unfinished."""

    dropped: int
    task_id: str


class RunReplaced(ScheduleEvent, frozen=True, kw_only=True):
    """An unfinished run is cancelled, because the next one is due."""

    task_id: str


class RunLost(ScheduleEvent, frozen=True, kw_only=True):
    """A run has had no result for longer than it can take. Perhaps its queue was purged."""

    task_id: str


class ScheduleFailed(ScheduleEvent, frozen=True, kw_only=True):
    """A worker cannot submit runs, and keeps trying. `schedule` is `<service>/*` if that concerns all of them."""

    error: str


# -- rules


def run_id(schedule_id: str, due: datetime) -> str:
    """Return the task id of a run: `shop/report/20270328T010000Z`. Only extra runs have fractions of a second."""
    return f"{schedule_id}/{due:%Y%m%dT%H%M%S.%f}".removesuffix(".000000") + "Z"


def unfinished(schedule: Schedule) -> ScheduleRun | None:
    """Return the last run, unless it has ended."""
    return schedule.last if schedule.last is not None and schedule.last.state == "unfinished" else None


def define(schedule: Schedule | None, schedule_id: str, definition: Definition, now: datetime) -> Schedule:
    """Return a schedule with this definition. An existing one keeps its pause, its runs and an overdue due time."""
    upcoming = next_due(definition.timing, now)
    if schedule is None:
        return Schedule(id=schedule_id, definition=definition, next_due=upcoming, wake=now)
    if describe(definition.timing) != describe(schedule.definition.timing) and schedule.next_due > now:
        schedule.next_due = upcoming
    schedule.definition = definition
    return schedule


def finish_run(schedule: Schedule, run: ScheduleRun, state: TaskState | Literal["unknown"]) -> None:
    """Note the end of the last run."""
    schedule.last = replace(run, state=state)
    confirm(schedule, (run.due,))


def confirm(schedule: Schedule, published: Collection[datetime]) -> None:
    """Remove runs from the outbox that have reached the broker."""
    schedule.outbox = tuple(due for due in schedule.outbox if due not in published)
    if not schedule.outbox:
        schedule.replaced = schedule.error = ""


def longest_run_s(definition: Definition, time_limit_s: float) -> float:
    """Return the seconds after which a run should have a result. `time_limit_s` is for tasks without their own."""
    attempts = definition.task.max_attempts
    return QUEUED_S + attempts * (definition.task.time_limit or time_limit_s) + (attempts - 1) * definition.retry_s


def advance(schedule: Schedule, now: datetime, events: list[ScheduleEvent]) -> bool:
    """Claim the due times up to now and fill the outbox. Return whether the caller must publish the outbox.

    Args:
        schedule: the schedule to change.
        now: the store's time.
        events: gets the log events, which are true once the change is stored.
    """
    if schedule.outbox and schedule.last is not None:
        # Nothing more is claimed meanwhile, or the outbox would grow for as long as a queue is full.
        if now < schedule.last.submitted + PUBLISH:
            return False
        schedule.last = replace(schedule.last, submitted=now)
        return True
    skipped = 0
    if not schedule.is_paused and schedule.next_due <= now:
        skipped = _enqueue(schedule, _claim(schedule, now, events), now, events)
    if starting := _startable(schedule):
        schedule.outbox = starting
        schedule.waiting = tuple(due for due in schedule.waiting if due not in starting)
        schedule.requested = None
        schedule.last = ScheduleRun(task_id=run_id(schedule.id, starting[-1]), due=starting[-1], submitted=now)
    if skipped and schedule.last is not None:
        schedule.skipped += skipped
        events.append(RunsSkipped(schedule=schedule.id, dropped=skipped, task_id=schedule.last.task_id))
    return bool(starting)


def _is_missed(due: datetime, now: datetime) -> bool:
    return (now - due).total_seconds() > ON_TIME_S


def _claim(schedule: Schedule, now: datetime, events: list[ScheduleEvent]) -> list[datetime]:
    """Move `next_due` past now, and return the due times that the policy `missed` keeps."""
    timing, first = schedule.definition.timing, schedule.next_due
    schedule.next_due = next_due(timing, now)
    if not _is_missed(first, now):
        return due_since(timing, first, now, ON_TIME_S + 1)[0]
    max_count, within_s = {
        "once": (1, max(timing.missed_within_s, ON_TIME_S)),
        "all": (timing.missed_max, math.inf),
        "skip": (1, ON_TIME_S),
    }[timing.missed]
    latest, total = due_since(timing, first, now, max_count)
    kept = [due for due in latest if (now - due).total_seconds() <= within_s]
    schedule.missed += total - len(kept)
    events.append(RunsMissed(schedule=schedule.id, since=first.isoformat(), dropped=total - len(kept), kept=len(kept)))
    return kept


def _enqueue(schedule: Schedule, claimed: list[datetime], now: datetime, events: list[ScheduleEvent]) -> int:
    """Add due times to `waiting`, as far as the policy `overlap` allows. Return the number of those left out."""
    timing, running = schedule.definition.timing, unfinished(schedule)
    offered = (*schedule.waiting, *claimed)
    if timing.overlap == "allow" or not claimed:
        schedule.waiting = offered
    elif timing.missed == "all" and (len(offered) > 1 or _is_missed(claimed[0], now)):
        # A catch-up runs one by one, and later due times line up behind it.
        schedule.waiting = offered[-timing.missed_max :]
    elif timing.overlap == "replace":
        schedule.waiting = offered[-1:]
        if running is not None:
            finish_run(schedule, running, "cancelled")
            schedule.replaced = running.task_id
            events.append(RunReplaced(schedule=schedule.id, task_id=running.task_id))
    else:
        slots = (running is None) + (timing.overlap == "queue")
        schedule.waiting = offered[: max(slots, len(schedule.waiting))]
    return len(offered) - len(schedule.waiting)


def _startable(schedule: Schedule) -> tuple[datetime, ...]:
    """Return the due times whose runs may start now."""
    ready = (*filter(None, [schedule.requested]), *(() if schedule.is_paused else schedule.waiting))
    if schedule.definition.timing.overlap == "allow":
        return ready
    return () if unfinished(schedule) else ready[:1]


def wake_time(schedule: Schedule, now: datetime) -> datetime:
    """Return when a worker must look at a schedule next."""
    if schedule.outbox and schedule.last is not None:
        return schedule.last.submitted + PUBLISH
    if _startable(schedule):
        return now
    times = [now + timedelta(days=365) if schedule.is_paused else schedule.next_due]
    if unfinished(schedule):
        times.append(now + CHECK_RESULT)
    if schedule.declared is not None:
        times.append(schedule.declared + DECLARATION)
    return min(times)
