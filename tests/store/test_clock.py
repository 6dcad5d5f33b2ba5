"""Compute the store's time between two measurements."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta

import pytest

from fogactors.store import Clock
from fogactors.store.clock import SAMPLES
from fogactors.testing import VirtualClock
from fogactors.util.clock import time_source

HOUR_S = 3600.0


def ahead_s(clock: Clock) -> float:
    return (clock.now() - datetime.now(UTC)).total_seconds()


def test_clock_uses_local_time_before_first_measurement():
    clock = Clock()
    assert (clock.is_shared, clock.skew_s) == (False, 0)
    assert ahead_s(clock) == pytest.approx(0, abs=0.5)


def test_local_clock_change_affects_only_skew():
    clock = Clock()
    with time_source(VirtualClock()):
        clock.measured(time.time(), Clock.steady())
    with time_source(VirtualClock(datetime.now(UTC) - timedelta(days=50 * 365))):
        assert clock.is_shared
        assert ahead_s(clock) == pytest.approx(0, abs=0.5)
        assert clock.skew_s == pytest.approx(-50 * 365 * 24 * HOUR_S, abs=0.5)


def test_clock_offset_assumes_store_time_was_read_halfway_through_round_trip():
    clock = Clock()
    clock.measured(time.time() + HOUR_S, Clock.steady() - 10)
    assert ahead_s(clock) == pytest.approx(HOUR_S + 5, abs=0.5)


def test_clock_keeps_measurement_with_shorter_round_trip():
    clock = Clock()
    clock.measured(time.time(), Clock.steady())
    clock.measured(time.time(), Clock.steady() - 10)
    assert ahead_s(clock) == pytest.approx(0, abs=0.5)


def test_slow_measurement_is_repeated_until_a_precise_one_replaces_it():
    clock = Clock()
    clock.measured(time.time(), Clock.steady() - 10)
    assert (clock.needs_measurement, clock.error_s) == (True, pytest.approx(5, abs=0.5))
    clock.measured(time.time(), Clock.steady() - 4)
    assert ahead_s(clock) == pytest.approx(2, abs=0.5)


def test_measurements_on_a_slow_link_are_not_repeated_forever():
    clock = Clock()
    for _ in range(SAMPLES):
        clock.measured(time.time(), Clock.steady() - 4)
    assert not clock.needs_measurement


def test_slow_measurement_reveals_a_step_of_the_store_clock():
    clock = Clock()
    clock.measured(time.time(), Clock.steady())
    clock.measured(time.time() + HOUR_S, Clock.steady() - 4)
    assert ahead_s(clock) == pytest.approx(HOUR_S + 2, abs=0.5)
