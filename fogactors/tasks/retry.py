"""Retries: an immutable policy, as in procrastinate, and pure functions that compute the delays.

Retries and tasks for later wait in the delay queues `retry.<seconds>`. Each has a fixed time to live, because in one
queue a short delay would wait behind a long one. A long delay is made of several of these steps, by `step_for` and
`close_enough`.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from typing import TYPE_CHECKING, Final, cast

from msgspec import Struct

from fogactors.errors import TaskArgumentError, TaskDefinitionError, TaskResultError, UnknownTask

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from fogactors.messages import ErrorInfo


MIN_DELAY_S: Final = 0.1
"""The shortest retry delay. Jitter may draw 0, and a task that fails at once would then run in a tight loop."""

MIN_STEP_S: Final = 1.0
"""The shortest delay queue. A task that is early by no more than this runs at once."""
MAX_DELAY_S: Final = 31_536_000.0
"""A year. `datetime` has a last date, so a longer delay must fail in the task that asks for it, not in the executor."""


class Retry(Exception):
    """An exception with which a task ends this attempt and asks for another one.

    It counts as an attempt. If none is left, the task fails with this type and `reason`. It is no `FogError`, so that
    `except FogError` in a task does not catch it.

    Args:
        delay: seconds until the next attempt, at most a year; by default the policy decides.
        reason: the reason, for the log.
    """

    def __init__(self, delay: float | None = None, reason: str = "") -> None:
        super().__init__(reason or "the task asked to be tried again")
        if delay is not None and not 0 <= delay <= MAX_DELAY_S:
            raise ValueError(f"Retry: delay must be from 0 to {MAX_DELAY_S:.0f} seconds, not {delay!r}")
        self.delay = delay
        self.reason = reason


class RetryableError(Retry):
    """An exception with which a handler reports a temporary failure. The same as `Retry`, with `reason` first.

    It is retried as long as attempts are left, whatever errors the policy names.
    """

    def __init__(self, reason: str = "", delay: float | None = None) -> None:
        super().__init__(delay, reason)


class PermanentError(Exception):
    """An exception with which a handler reports a permanent failure. It is not retried."""


def retry_traceback(error: ErrorInfo, attempt: int) -> str | None:
    """Return the traceback to log when another attempt follows, if any.

    Only the first attempt has one, because the others mostly repeat it. A `Retry` has none, because it is no bug.
    """
    asked = error.type in (Retry.__name__, RetryableError.__name__)
    return None if asked or attempt > 1 else error.traceback


_NON_RETRYABLE: Final = (PermanentError, TaskArgumentError, TaskDefinitionError, TaskResultError, UnknownTask)
# Never retried, whatever the policy says: the same message would fail in the same way.


class Skip(Exception):
    """An exception with which a task reports that there is nothing to do. It ends as succeeded, without a value."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "the task had nothing to do")
        self.reason = reason


class RetryPolicy(Struct, frozen=True):
    """The rules for running a failed task again.

    Attributes:
        attempts: how often the task may run, the first time included.
        first_s: the largest wait before the second attempt, in seconds.
        factor: the growth of the largest wait with each further attempt.
        max_s: the limit of that growth, in seconds.
        jitter: whether to draw the wait from 0 to the largest one. Without it the wait is always the largest one.
        retry_on: the exceptions to retry.
        never_on: exceptions among them that are not retried.

    Raises:
        TaskDefinitionError: a value is invalid.
    """

    attempts: int = 1
    first_s: float = 1.0
    factor: float = 2.0
    max_s: float = 300.0
    jitter: bool = True
    retry_on: tuple[type[BaseException], ...] = (Exception,)
    never_on: tuple[type[BaseException], ...] = ()

    def __post_init__(self) -> None:
        if self.attempts < 1:
            raise TaskDefinitionError(f"RetryPolicy: attempts must be at least 1, not {self.attempts}")
        if not 0 < self.first_s <= self.max_s <= MAX_DELAY_S:
            raise TaskDefinitionError(
                f"RetryPolicy: 0 < first_s <= max_s <= {MAX_DELAY_S:.0f} must hold, "
                f"not first_s={self.first_s}, max_s={self.max_s}"
            )
        if not 1 <= self.factor < math.inf:
            raise TaskDefinitionError(f"RetryPolicy: factor must be at least 1, not {self.factor}")
        for field in ("retry_on", "never_on"):
            kinds = cast("object", getattr(self, field))
            if not isinstance(kinds, tuple) or not all(map(_is_exception, cast("tuple[object, ...]", kinds))):
                raise TaskDefinitionError(f"RetryPolicy: {field} must be a tuple of exception classes")

    def retries(self, error: BaseException) -> bool:
        """Return whether this kind of failure is retried, regardless of how many attempts are left."""
        if isinstance(error, Retry):
            return True
        # The panic of a Rust extension is no `Exception`, but is treated as one.
        is_panic = not isinstance(error, (Exception, SystemExit, KeyboardInterrupt))
        is_meant = isinstance(error, self.retry_on) or (is_panic and Exception in self.retry_on)
        return is_meant and not isinstance(error, (*self.never_on, *_NON_RETRYABLE))


def _is_exception(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, BaseException)


def delay(policy: RetryPolicy, attempt: int, rng: Random) -> float:
    """Return the seconds to wait after attempt number `attempt` (the first is 1).

    It uses full jitter, after Marc Brooker's "Exponential Backoff And Jitter" (AWS, 2015). Of the variants there it
    causes the least load when many tasks fail together, such as when their database is unavailable.
    """
    # The exponent is limited, too, because the power of a float may overflow.
    maximum = math.log(policy.max_s / policy.first_s) / math.log(policy.factor) if policy.factor > 1 else 0.0
    bound = min(policy.max_s, policy.first_s * policy.factor ** min(attempt - 1, maximum))
    return max(MIN_DELAY_S, rng.uniform(0.0, bound) if policy.jitter else bound)


def next_delay(
    policy: RetryPolicy, attempt: int, rng: Random, *, retryable: bool, requested_s: float | None = None
) -> float | None:
    """Return the seconds until the next attempt, or `None` if there is none.

    Args:
        policy: the retry policy.
        attempt: the number of the failed attempt, from 1.
        rng: draws the jitter.
        retryable: the result of `policy.retries`. Only the process that ran the task has the exception.
        requested_s: the delay that a `Retry` asked for. It replaces the policy's delay, but not its number of attempts.
    """
    if not retryable or attempt >= policy.attempts:
        return None
    return delay(policy, attempt, rng) if requested_s is None else max(MIN_DELAY_S, requested_s)


# -- delay queues -------------------------------------------------------------------------------------------


def step_for(rest_s: float, steps: Sequence[int]) -> int:
    """Return the longest delay queue that is not longer than the rest, or the shortest one.

    A task that leaves it early waits in another one, so that it is never late. `steps`: seconds, ascending.
    """
    return steps[max(0, bisect_right(steps, rest_s) - 1)]


def close_enough(rest_s: float) -> bool:
    """Return whether a task that is early by `rest_s` seconds may run now.

    The tolerance is fixed at one second. A tenth of the delay would save only two of the twelve republishes that a
    delay below a day takes on average, and a task for tomorrow could run two hours early.
    """
    return rest_s <= MIN_STEP_S
