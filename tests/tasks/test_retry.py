"""Tests for retry delays and for composing long delays from delay queues."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fogactors import errors
from fogactors.errors import FogError, TaskArgumentError, TaskDefinitionError
from fogactors.tasks.define.retry import (
    MAX_DELAY_S,
    MIN_DELAY_S,
    Classified,
    Retry,
    RetryPolicy,
    Skip,
    Throttled,
    classify,
    delay,
    step_for,
)
from fogactors.wire.messages import ErrorInfo
from tests.panics import PanicException

STEPS = (1, 4, 16, 64, 256, 1_024, 4_096, 16_384, 65_536)


def decide(policy: RetryPolicy, attempt: int, error: BaseException, rng: Random) -> float | None:
    """Return the delay after a failure in this process."""
    return classify(error, policy).delay_s(policy, attempt, rng)


@pytest.mark.parametrize(
    "wrong",
    [
        {"attempts": 0},
        {"first_s": 0},
        {"first_s": 10, "max_s": 5},
        {"max_s": MAX_DELAY_S + 1},
        {"factor": 0.5},
        {"factor": float("nan")},
        {"retry_on": ("ValueError",)},
        {"retry_on": ValueError},
        {"never_on": (int,)},
    ],
    ids=str,
)
def test_invalid_policy_is_rejected(wrong: dict[str, object]) -> None:
    with pytest.raises(TaskDefinitionError, match=next(iter(wrong))):
        RetryPolicy(**wrong)


def test_delay_without_jitter_doubles_up_to_limit() -> None:
    policy = RetryPolicy(attempts=9, first_s=1, factor=2, max_s=10, jitter=False)
    assert [delay(policy, n, Random(0)) for n in range(1, 7)] == pytest.approx([1, 2, 4, 8, 10, 10])


def test_factor_of_one_gives_constant_delay() -> None:
    policy = RetryPolicy(attempts=9, first_s=3, factor=1, jitter=False)
    assert [delay(policy, n, Random(0)) for n in (1, 2, 100)] == [3, 3, 3]


@given(st.integers(1, 10**9), st.integers(), st.floats(0.001, 300), st.floats(1, 1e6))
@example(10**9, 0, 300.0, 2.0)
def test_jitter_stays_within_its_limits(attempt: int, seed: int, first: float, factor: float) -> None:
    policy = RetryPolicy(attempts=2, first_s=first, factor=factor)
    drawn = delay(policy, attempt, Random(seed))
    fixed = delay(RetryPolicy(attempts=2, first_s=first, factor=factor, jitter=False), attempt, Random(seed))
    assert MIN_DELAY_S <= drawn <= fixed <= policy.max_s * 1.000001


def test_full_jitter_uses_whole_range() -> None:
    policy, rng = RetryPolicy(attempts=2, first_s=100), Random(7)
    drawn = sorted(delay(policy, 1, rng) for _ in range(1_000))
    assert drawn[100] < 15
    assert 40 < drawn[500] < 60
    assert drawn[900] > 85


def test_attempt_count_includes_first_run() -> None:
    policy, rng = RetryPolicy(attempts=3, jitter=False), Random(0)
    waits = [decide(policy, n, ValueError(), rng) for n in (1, 2, 3, 4)]
    assert waits == [1, 2, None, None]


@pytest.mark.parametrize(
    ("error", "again"),
    [
        (ConnectionError(), True),
        (ConnectionRefusedError(), False),
        (ValueError(), False),
        (KeyboardInterrupt(), False),
        (TaskArgumentError(), False),
        (Retry(), True),
    ],
    ids=repr,
)
def test_only_errors_listed_in_policy_are_retried(error: BaseException, again: bool) -> None:
    policy = RetryPolicy(
        attempts=2, retry_on=(ConnectionError, TaskArgumentError), never_on=(ConnectionRefusedError, Retry)
    )
    assert (decide(policy, 1, error, Random(0)) is not None) is again


def test_rust_panic_is_retried_but_system_exit_is_not() -> None:
    assert RetryPolicy().retries(PanicException())
    assert not RetryPolicy(never_on=(PanicException,)).retries(PanicException())
    assert not RetryPolicy().retries(SystemExit())


def test_retry_exception_overrides_delay_but_not_attempt_limit() -> None:
    policy, rng = RetryPolicy(attempts=2, jitter=False), Random(0)
    assert decide(policy, 1, Retry(30), rng) == 30
    assert decide(policy, 1, Retry(), rng) == 1
    assert decide(policy, 1, Retry(0), rng) == MIN_DELAY_S
    assert decide(policy, 2, Retry(30), rng) is None


def test_worker_process_failure_follows_same_policy() -> None:
    policy, rng = RetryPolicy(attempts=2, jitter=False), Random(0)
    assert Classified(ErrorInfo(type="E", message=""), True, 30).delay_s(policy, 1, rng) == 30
    assert Classified(ErrorInfo(type="E", message=""), True, None).delay_s(policy, 1, rng) == 1
    assert Classified(ErrorInfo(type="E", message=""), False, None).delay_s(policy, 1, rng) is None
    assert Classified(ErrorInfo(type="E", message=""), True, 30).delay_s(policy, 2, rng) is None


def test_retry_and_skip_exceptions_are_not_fogactors_errors() -> None:
    assert not issubclass(Retry, FogError)
    assert not issubclass(Skip, FogError)


@pytest.mark.parametrize("delay", [-1, MAX_DELAY_S + 1, float("inf"), float("nan")])
def test_retry_rejects_invalid_delay(delay: float) -> None:
    with pytest.raises(ValueError, match="delay"):
        Retry(delay)


@pytest.mark.parametrize("header", ["30", None])
def test_throttled_rejects_an_unparsed_header(header) -> None:
    with pytest.raises(ValueError, match="Throttled: delay_s must be a number"):
        Throttled(header)


def test_maximum_delay_fits_in_datetime_range() -> None:
    assert datetime.now(UTC) + timedelta(seconds=MAX_DELAY_S) < datetime.max.replace(tzinfo=UTC)


@pytest.mark.parametrize(
    ("rest", "step"), [(0, 1), (0.5, 1), (1, 1), (3.9, 1), (4, 4), (63, 16), (86_400, 65_536), (1e9, 65_536)]
)
def test_delay_uses_longest_queue_that_fits(rest: float, step: int) -> None:
    assert step_for(rest, STEPS) == step


def _hops(planned_s: float) -> list[int]:
    rest, hops = planned_s, list[int]()
    while rest >= STEPS[0]:
        hops.append(step_for(rest, STEPS))
        rest -= hops[-1]
    return hops


def test_one_day_delay_passes_through_six_delay_queues() -> None:
    assert _hops(86_400) == [65_536, 16_384, 4_096, 256, 64, 64]


@given(st.floats(1.1, 86_400))
def test_delays_use_few_queues_and_have_one_second_accuracy(planned_s: float) -> None:
    hops = _hops(planned_s)
    assert 1 <= len(hops) <= 3 * len(STEPS)
    assert sum(hops) <= planned_s <= sum(hops) + 1


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (errors.SoftTimeLimitExceeded("late"), "time_limit"),
        (errors.MemoryLimitExceeded("large"), "memory_limit"),
        (type("TimeLimitExceeded", (Exception,), {})(), "failed"),
        (errors.TaskArgumentError("a handler has submitted a task with a wrong argument"), "failed"),
    ],
)
def test_reason_depends_on_the_class_of_the_exception_and_not_on_its_name(error, reason):
    assert classify(error, RetryPolicy()).reason == reason
