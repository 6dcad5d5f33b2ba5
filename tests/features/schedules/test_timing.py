"""Compare due times with an oracle that wakes up every minute, like Debian's cron."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise, takewhile
from zoneinfo import ZoneInfo

import pytest

from fogactors.features.schedules.store import Timing
from fogactors.features.schedules.timing import COUNT_LIMIT, due_since, due_times, next_due

MINUTE, DAY = timedelta(minutes=1), timedelta(days=1)
NEW_YEAR = datetime(2024, 1, 1, tzinfo=UTC)
ZONES = (
    "Europe/Berlin",
    "Australia/Lord_Howe",  # changes by half an hour
    "Pacific/Chatham",  # at 02:45
    "America/Santiago",  # at midnight
    "Antarctica/Troll",  # by two hours
    "America/Havana",  # has midnight twice
)
LINES = {
    **{
        f"{minute} {hour} * * *": lambda at, time=(hour, minute): (at.hour, at.minute) == time
        for hour in (23, 0, 1, 2, 3)
        for minute in (0, 15, 30, 45)
    },
    "0,30 0-3 * * *": lambda at: at.minute in (0, 30) and at.hour <= 3,
    "0 0 * * SUN": lambda at: (at.weekday(), at.hour, at.minute) == (6, 0, 0),
    "* * * * *": lambda at: True,
    "0 * * * *": lambda at: at.minute == 0,
    "50 * * * SUN": lambda at: at.minute == 50 and at.weekday() == 6,
    "15 */2 * * *": lambda at: at.minute == 15 and at.hour % 2 == 0,
    "*/20 2 * * *": lambda at: at.minute % 20 == 0 and at.hour == 2,
    "*/10 3 * * *": lambda at: at.minute % 10 == 0 and at.hour == 3,
}
"""Each cron line with its meaning, so that the oracle needs no parser."""


def debians_cron(line: str, zone: ZoneInfo, start: datetime, end: datetime) -> list[datetime]:
    """Return the run times using the main loop of cron.c, in which fixed times follow a clock that never jumps."""
    is_wild = any(field.startswith("*") for field in line.split()[:2])
    virtual, now, runs = start.astimezone(zone).replace(tzinfo=None), start, []
    while (now := now + MINUTE) <= end:
        wall, passed = now.astimezone(zone).replace(tzinfo=None), []
        while virtual < wall:
            passed.append(virtual := virtual + MINUTE)
        if any(map(LINES[line], [wall] if is_wild else passed)):
            runs.append(now)
    return runs


@pytest.mark.system
@pytest.mark.parametrize("change", [0, 1])
@pytest.mark.parametrize("name", ZONES)
def test_due_times_match_debian_cron_across_dst_changes(name, change):
    zone, hours = ZoneInfo(name), [NEW_YEAR + timedelta(hours=hour) for hour in range(366 * 24)]
    at = [b for a, b in pairwise(hours) if a.astimezone(zone).utcoffset() != b.astimezone(zone).utcoffset()][change]
    for line in LINES:
        timing, expected = Timing(cron=line, tz=name), debians_cron(line, zone, at - DAY, at + DAY)
        assert list(takewhile(lambda due: due <= at + DAY, due_times(timing, at - DAY))) == expected, line
        for start in (at + minutes * MINUTE for minutes in range(-180, 180, 5)):  # a worker may start at any time
            if due := next((each for each in expected if each > start), None):
                assert next_due(timing, start) == due, f"{line} after {start}"


def test_interval_is_independent_of_start_time():
    assert {next_due(Timing(every_s=300), NEW_YEAR + each * MINUTE) for each in (0, 1, 4.99)} == {NEW_YEAR + 5 * MINUTE}


@pytest.mark.parametrize(
    ("timing", "total"), [(Timing(every_s=60), 5_256_001), (Timing(cron="* * * * *"), COUNT_LIMIT)]
)
def test_latest_due_times_are_found_after_ten_year_gap(timing, total):
    now = NEW_YEAR + 3650 * DAY
    assert due_since(timing, NEW_YEAR, now, 2) == ([now - MINUTE, now], total)
