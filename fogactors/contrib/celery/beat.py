"""Run the entries of `beat_schedule` as schedules. Each run publishes the entry's task, as `celery beat` would."""

from __future__ import annotations

import sys
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from celery import schedules
from celery.beat import BeatLazyFunc

from fogactors.contrib.celery.message import simplified
from fogactors.errors import ScheduleError
from fogactors.features.schedules.timing import TimingOptions, create_timing
from fogactors.features.steps.context import Context

if TYPE_CHECKING:
    from fogactors.contrib.celery.worker import Worker

DEFAULT_SCHEDULER: Final = "celery.beat:PersistentScheduler"


def uses_other_scheduler(app: Any) -> bool:
    """Return whether the application needs `celery beat`, which would also run the entries of `beat_schedule`."""
    return app.conf.beat_scheduler != DEFAULT_SCHEDULER or "django_celery_beat.models" in sys.modules


def entries_of(app: Any) -> dict[str, Any]:
    """Return the entries of `beat_schedule`, plus the entry that `celery beat` adds to delete expired results."""
    entries = dict(app.conf.beat_schedule)
    if app.conf.result_backend and app.conf.result_expires and not app.backend.supports_autoexpire:
        name = "celery.backend_cleanup"
        entries.setdefault(name, {"task": name, "schedule": schedules.crontab("0", "4")})
    return {
        name: entry | {"schedule": schedules.maybe_schedule(entry["schedule"], app=app)}
        for name, entry in entries.items()
    }


def timing_of(schedule: Any, app: Any) -> tuple[str, TimingOptions] | None:
    """Return the cron expression and the options for a Celery schedule, or `None` if it is not supported."""
    if type(schedule) is schedules.schedule:
        return "", {"seconds": max(1, round(schedule.run_every / timedelta(seconds=1)))}
    if type(schedule) is not schedules.crontab:
        return None

    minute = _cron_field(schedule.minute, 60)
    hour = _cron_field(schedule.hour, 24)
    day = _cron_field(schedule.day_of_month, 31)
    month = _cron_field(schedule.month_of_year, 12)
    weekday = _cron_field(schedule.day_of_week, 7)
    if day != "*":  # Cron matches either the day of the month or the weekday, but Celery requires both.
        weekday = "*"

    timing = f"{minute} {hour} {day} {month} {weekday}", TimingOptions(tz=str(app.timezone))
    try:
        create_timing(*timing)
    except ScheduleError:  # The time zone has no name, or the date never occurs.
        return None
    return timing


def _cron_field(values: set[int], possible: int) -> str:
    """Format a field of a cron expression, which has `possible` different values."""
    if len(values) == possible:
        return "*"
    return ",".join(map(str, sorted(values)))


def is_on_weekday(schedule: Any, due: datetime) -> bool:
    """Return whether `due` matches the weekdays, which `timing_of` omits if a schedule has days of the month."""
    has_days = isinstance(schedule, schedules.crontab) and len(schedule.day_of_month) < 31
    return not has_days or due.isoweekday() % 7 in schedule.day_of_week


def declare(worker: Worker) -> None:
    """Add the application's periodic tasks to the worker's service."""
    app = worker.app
    entries = entries_of(worker.app)

    @worker.service.task(name="fogactors.celery.beat", priority="high", retry=5)
    def publish(name: str, ctx: Context = Context()) -> str | None:
        """Publish the task of an entry in `beat_schedule`."""
        entry = entries[name]
        if ctx.due is not None and not is_on_weekday(entry["schedule"], ctx.due.astimezone(app.timezone)):
            return None
        args = [_evaluated(arg) for arg in entry.get("args") or ()]
        kwargs = {key: _evaluated(value) for key, value in dict[str, Any](entry.get("kwargs") or {}).items()}
        with worker.outside_task():
            return app.signature(entry["task"]).apply_async(args, kwargs, **(entry.get("options") or {})).id

    for name, entry in entries.items():
        if timing := timing_of(entry["schedule"], app):
            cron, options = timing
            options = options | TimingOptions(overlap="allow")
            worker.service.schedules.declare(simplified(name), publish, {"name": name}, cron, options)


def _evaluated(value: Any) -> Any:
    return value() if isinstance(value, BeatLazyFunc) else value
