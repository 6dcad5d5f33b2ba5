"""The earliest start and the deadline of a task, with and without the store's clock."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from fogactors.bus.base import Death
from fogactors.store import Clock
from fogactors.tasks.executor.admission import early_by, expired_outcome
from fogactors.wire.messages import TaskMessage
from tests.support.errors import Mentions

NOW = datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)
HOUR = timedelta(hours=1)
SHARED, UNKNOWN = Clock(is_shared=True), Clock()


def task(**fields) -> TaskMessage:
    return TaskMessage(id="a-1", name="t", created=NOW - HOUR, **fields)


def early_s(task: TaskMessage, clock: Clock, came_from: str = "") -> float:
    death = Death(came_from, "expired") if came_from else None
    return early_by(task, SimpleNamespace(death=death), NOW, clock)


@pytest.mark.parametrize(
    ("fields", "came_from", "shared_s", "unknown_s"),
    [
        ({}, "", 0, 0),
        ({"not_before": NOW + HOUR, "wait_s": 30.0}, "retry.16", 3600, 14),  # The local clock would give 3600.
        ({"not_before": NOW - HOUR, "wait_s": 30.0}, "retry.16", 0, 14),
        ({"not_before": NOW + HOUR, "wait_s": 0.0}, "", 3600, 0),
        ({"wait_s": 5.0}, "retry.4", 1, 1),
        ({"wait_s": 60.0}, "", 60, 60),  # published directly to the queue by an external client
        ({"not_before": NOW + HOUR}, "", 3600, 3600),  # external client: only the local clock is available
    ],
)
def test_task_delivered_early_waits_for_remaining_delay(fields, came_from, shared_s, unknown_s):
    assert early_s(task(**fields), SHARED, came_from) == shared_s
    assert early_s(task(**fields), UNKNOWN, came_from) == unknown_s


def test_task_due_at_creation_starts_although_the_local_clock_is_behind():
    handler = TaskMessage(id="a-1", name="t", created=NOW + HOUR, not_before=NOW + HOUR)
    assert early_s(handler, UNKNOWN) == 0


def test_task_expires_after_its_deadline():
    late = task(deadline=NOW - HOUR)
    assert expired_outcome(late, NOW, SHARED).reason == "expired"


def test_task_does_not_expire_within_the_error_of_the_clock():
    clock = Clock()
    clock.measured(NOW.timestamp(), Clock.steady() - 10)
    assert expired_outcome(task(deadline=NOW - timedelta(seconds=4)), NOW, clock) is None
    assert expired_outcome(task(deadline=NOW - HOUR), NOW, clock).reason == "expired"


def test_error_for_expired_task_reports_local_clock_skew():
    clock = Clock()
    clock.measured(datetime.now(UTC).timestamp() - 3600, Clock.steady())
    text = expired_outcome(task(deadline=NOW - HOUR), NOW, clock).error.message
    assert text == Mentions("2030-01-02T02:04:05+00:00", "2030-01-02T03:04:05+00:00")
    assert text == Mentions(3600)
