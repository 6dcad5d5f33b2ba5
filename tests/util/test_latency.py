"""The round-trip estimate, and the timeouts that depend on it."""

import pytest

from fogactors.util.latency import SAMPLES, RoundTrip


def measured(*durations: float) -> RoundTrip:
    round_trip = RoundTrip()
    for number, seconds in enumerate(durations):
        round_trip.record(100 * number, 100 * number + seconds)
    return round_trip


def test_estimate_follows_link_that_becomes_slower():
    assert measured(0.001, *[0.5] * SAMPLES).seconds == 0.5


def test_one_stall_of_many_requests_does_not_change_estimate():
    round_trip = measured(0.001)
    for _ in range(2 * SAMPLES):
        round_trip.record(1, 3)
    assert round_trip.seconds == 0.001


@pytest.mark.parametrize(("round_trip_s", "timeout_s"), [(0.01, 1), (0.5, 5), (60, 9)])
def test_timeout_grows_with_round_trip_up_to_a_limit(round_trip_s, timeout_s):
    assert measured(round_trip_s).extend(1) == timeout_s
