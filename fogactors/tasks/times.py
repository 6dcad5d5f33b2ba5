"""The time limits of tasks: how long one may wait, and how long an attempt may run."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from fogactors.tasks.retry import MAX_DELAY_S
from fogactors.wire.topology import CONSUMER_TIMEOUT_S

SETTLE_MARGIN_S: Final = 60.0
"""Time between a task's time limit and the consumer timeout, to kill the task, store its result and settle it.

RabbitMQ 4.0 checks the timeout once a minute.
"""

TIME_LIMIT_S: Final = 1500.0
"""The default time limit of one attempt."""

DRAIN_S: Final = 20.0
"""How long running tasks may continue by default after their worker is asked to stop."""

UNKNOWN_FOR_S: Final = 3600.0
"""How long a task waits by default for an executor that knows its name: longer than a rolling deploy takes."""


def utc_now() -> datetime:
    """Return the time of day of this machine."""
    return datetime.now(UTC)


def longest_s(consumer_timeout_s: float = CONSUMER_TIMEOUT_S) -> float:
    """Return the largest time limit, in seconds. The broker would redeliver a task that runs longer."""
    return consumer_timeout_s - SETTLE_MARGIN_S


def time_limit_error(time_limit_s: float | None, max_s: float) -> str | None:
    """Return why a task cannot have this time limit, or `None` if it can. `max_s`: the largest one."""
    if time_limit_s is None or time_limit_s <= max_s:
        return None
    return (
        f"its time_limit of {time_limit_s:g} s is more than the {max_s:g} s that [bus] consumer_timeout_s leaves it; "
        "split the task, or raise that key and run `fogactors topology apply`"
    )


def delay_error(rest_s: float) -> str | None:
    """Return why a task cannot wait for this many seconds, or `None` if it can."""
    if rest_s <= MAX_DELAY_S:
        return None
    return f"it is to start in {rest_s / 86_400:.0f} days, and a task waits for {MAX_DELAY_S / 86_400:.0f} at most"
