"""Compute the store's time between two measurements."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from fogactors.store import Clock
from fogactors.store import clock as module

HOUR_S = 3600.0


def ahead_s(clock: Clock) -> float:
    return (clock.now() - datetime.now(UTC)).total_seconds()


def test_the_clock_is_the_machines_own_before_the_first_measurement():
    clock = Clock()
    assert (clock.is_shared, clock.skew_s) == (False, 0)
    assert ahead_s(clock) == pytest.approx(0, abs=0.5)


def test_a_change_of_the_machines_clock_changes_only_the_skew(monkeypatch):
    clock = Clock()
    clock.measured(time.time(), Clock.steady())
    monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: time.time() - 50 * 365 * 24 * HOUR_S))
    assert clock.is_shared
    assert ahead_s(clock) == pytest.approx(0, abs=0.5)
    assert clock.skew_s == pytest.approx(-50 * 365 * 24 * HOUR_S, abs=0.5)


def test_the_offset_assumes_an_answer_in_the_middle_of_the_round_trip():
    clock = Clock()
    clock.measured(time.time() + HOUR_S, Clock.steady() - 10)
    assert ahead_s(clock) == pytest.approx(HOUR_S + 5, abs=0.5)


def test_a_slow_answer_does_not_replace_a_fast_one():
    clock = Clock()
    clock.measured(time.time(), Clock.steady())
    clock.measured(time.time(), Clock.steady() - 10)
    assert ahead_s(clock) == pytest.approx(0, abs=0.5)
