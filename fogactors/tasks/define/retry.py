"""Retry policies and functions that compute retry delays. The policy class is modeled on Procrastinate's.

Retries and delayed tasks wait in the delay queues `retry.<seconds>`. Each queue has a fixed TTL, because in a shared
queue a message with a long delay would block those with shorter ones. `step_for` splits a long delay into several
passes through these queues, and the consumer waits for the last fraction of a second.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Literal, cast
lazy from random import Random

from msgspec import Struct

from fogactors import errors
from fogactors.errors import (
    NotAwaited,
    StepStoreUnavailable,
    TaskArgumentError,
    TaskDefinitionError,
    TaskResultError,
    UnknownTask,
    WaitTimeout,
)
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.units import span
from fogactors.wire.exceptions import error_info, traceback_of
from fogactors.wire.messages import ErrorInfo, Reason
from fogactors.wire.topology import RETRY_STEPS_S

MIN_DELAY_S: Final = 0.1
"""The minimum retry delay in seconds. It prevents jitter from making a failing task retry in a tight loop."""

MIN_STEP_S: Final = 1.0
"""The TTL of the shortest delay queue, in seconds. A task that is due sooner waits in its worker."""
MAX_DELAY_S: Final = 31_536_000.0
"""The maximum delay in seconds (one year). Longer delays are rejected because they could overflow a `datetime`."""


type PauseScope = Literal["key", "limit"]


class LimitPause(Struct, frozen=True):
    """The pause that `Throttled` requests."""

    delay_s: float
    scope: PauseScope | None = None


class Retry(Exception):
    """An exception that a task raises to stop the current attempt and request a retry.

    For example::

        if response.status_code == 503:
            raise Retry(delay_s=60, reason="the bank is unavailable")

    The current attempt counts toward the maximum in the retry policy. If no attempts remain, the task fails with this
    exception type and `reason` as the message. `Retry` is not a subclass of `FogError`, so `except FogError` in a task
    does not catch it.

    Args:
        delay_s: Seconds until the next attempt, up to one year. By default, the retry policy determines the delay.
        reason: An explanation to include in the log.

    Raises:
        ValueError: `delay_s` is negative or longer than one year.
    """

    def __init__(self, delay_s: Duration | None = None, reason: str = "") -> None:
        super().__init__(reason or "the task requested a retry")
        self.delay_s = None if delay_s is None else _pause_s("Retry", delay_s)
        self.reason = reason


def _pause_s(subject: str, delay: Duration) -> float:
    """Convert a delay to seconds. It often comes from an HTTP header, so it may be text or `None` by mistake."""
    seconds = to_seconds(delay)
    with suppress(TypeError):
        if 0 <= seconds <= MAX_DELAY_S:
            return seconds
    raise ValueError(f"{subject}: delay_s must be a number from 0 to {MAX_DELAY_S:.0f} seconds, not {delay!r}")


class RetryableError(Retry):
    """An exception that a handler raises to report a temporary failure.

    It is equivalent to `Retry`, except that `reason` is the first argument. The handler is retried as long as attempts
    remain, regardless of the policy's `retry_on` and `never_on`.

    Args:
        reason: An explanation to include in the log.
        delay_s: Seconds until the next attempt, up to one year. By default, the retry policy determines the delay.

    Raises:
        ValueError: `delay_s` is negative or longer than one year.
    """

    def __init__(self, reason: str = "", delay_s: Duration | None = None) -> None:
        super().__init__(delay_s, reason)


class Throttled(Retry):
    """An exception that a task raises to pause its limit, and to run again afterward without using an attempt.

    For example::

        if response.status_code == 429:
            raise Throttled(float(response.headers["Retry-After"]))

    A task without a limit delays only itself. Outside a task, this exception is an ordinary `Retry`.

    Args:
        delay_s: The length of the pause in seconds, up to one year.
        reason: An explanation to include in the log.
        scope: `"key"` to pause only the task's key, or `"limit"` to pause all keys. The default is the key for a task
            with `per`, and the whole limit otherwise.

    Raises:
        ValueError: `delay_s` is not a duration from zero to one year, or `scope` is unknown.
    """

    def __init__(self, delay_s: Duration, reason: str = "", *, scope: PauseScope | None = None) -> None:
        delay_s = _pause_s("Throttled", delay_s)
        super().__init__(delay_s, reason or "the task was throttled")
        if scope not in (None, "key", "limit"):
            raise ValueError(f"Throttled: scope must be 'key' or 'limit', not {scope!r}")
        self.pause = LimitPause(max(MIN_DELAY_S, delay_s), scope)


class Resubmitted(Retry):
    """An exception that an adapter raises if the task has already submitted its next attempt, as Celery's tasks do."""


class Suspend(BaseException):
    """The exception that unwinds a synchronous task, so that it can wait without a worker. Do not catch it."""

    def __init__(self, delay_s: float, note: str) -> None:
        super().__init__(note)
        self.delay_s = delay_s


class PermanentError(Exception):
    """An exception that a task or handler raises to fail permanently, even if attempts remain."""


def retry_traceback(error: ErrorInfo, attempt: int) -> str | None:
    """Return the traceback to log before a retry, or `None` to log no traceback.

    Only the first attempt's traceback is logged, because later attempts usually have the same traceback. An explicit
    `Retry` is not a bug, so its traceback is never logged.
    """
    is_requested = error.type in (Retry.__name__, RetryableError.__name__, Throttled.__name__)
    if is_requested or attempt > 1:
        return None
    return traceback_of(error)


def unwrap_step_outage(error: BaseException) -> BaseException:
    """Unwrap an exception group that contains only `StepStoreUnavailable` errors. Return any other error unchanged.

    A task that runs steps concurrently in a task group raises such a group.
    """
    if isinstance(error, ExceptionGroup):
        members = [unwrap_step_outage(member) for member in cast("ExceptionGroup[Exception]", error).exceptions]
        if all(isinstance(member, StepStoreUnavailable) for member in members):
            return members[0]
    return cast("BaseException", error)


_NON_RETRYABLE: Final = (
    NotAwaited,
    PermanentError,
    TaskArgumentError,
    TaskDefinitionError,
    TaskResultError,
    UnknownTask,
    WaitTimeout,
)
"""The errors that are never retried, regardless of the policy, because the same message would fail in the same way."""


class Skip(Exception):
    """An exception that a task raises when it has nothing to do. The task succeeds without a return value.

    In a flow, the remaining members of the task's chain do not run.

    Args:
        reason: An explanation of why the task was skipped.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "the task had nothing to do")
        self.reason = reason


class RetryPolicy(Struct, frozen=True):
    """A policy that determines whether and when a failed task is retried.

    Retries use exponential backoff. The backoff starts at `first_s` and is multiplied by `factor` after each retry,
    until it reaches `max_s`::

        @task(retry=RetryPolicy(attempts=5, first_s=2, retry_on=(ConnectionError,)))
        async def fetch(url: str) -> str: ...

    The shorthand `retry=3` is equivalent to `retry=RetryPolicy(attempts=4)`.

    Attributes:
        attempts: The maximum number of attempts, including the first. Defaults to 1, which disables retries.
        first_s: The backoff before the first retry, in seconds. Defaults to 1.
        factor: The multiplier applied to the backoff after each retry. It must be at least 1, and defaults to 2.
        max_s: The maximum backoff, in seconds, up to one year. Defaults to 300.
        jitter: If true (the default), each delay is chosen at random between 0 and the backoff. If false, the delay
            equals the backoff. In both cases, the delay is at least 0.1 seconds.
        retry_on: The exception classes to retry. Defaults to `(Exception,)`.
        never_on: The exception classes that are never retried, even if they match `retry_on`. Empty by default.

    Raises:
        TaskDefinitionError: A value is invalid.
    """

    attempts: int = 1
    first_s: Duration = 1.0
    factor: float = 2.0
    max_s: Duration = 300.0
    jitter: bool = True
    retry_on: tuple[type[BaseException], ...] = (Exception,)
    never_on: tuple[type[BaseException], ...] = ()

    def __post_init__(self) -> None:
        if self.attempts < 1:
            raise TaskDefinitionError(f"RetryPolicy: attempts must be at least 1, not {self.attempts}")
        if not 0 < to_seconds(self.first_s) <= to_seconds(self.max_s) <= MAX_DELAY_S:
            raise TaskDefinitionError(
                f"RetryPolicy: the delays must satisfy 0 < first_s <= max_s <= {MAX_DELAY_S:.0f}, "
                f"not first_s={self.first_s}, max_s={self.max_s}"
            )
        if not 1 <= self.factor < math.inf:
            raise TaskDefinitionError(f"RetryPolicy: factor must be at least 1, not {self.factor}")
        for field in ("retry_on", "never_on"):
            kinds = cast("object", getattr(self, field))
            if not isinstance(kinds, tuple) or not all(map(_is_exception, cast("tuple[object, ...]", kinds))):
                raise TaskDefinitionError(f"RetryPolicy: {field} must be a tuple of exception classes")

    def retries(self, error: BaseException) -> bool:
        """Check whether the policy retries an exception, ignoring how many attempts remain.

        `Retry` is always retryable. `PermanentError` is never retryable, and neither are errors that would recur on
        every attempt, such as `TaskArgumentError`.

        Args:
            error: The exception that the task raised.

        Returns:
            `True` if the exception is retryable.
        """
        if isinstance(error, Retry):
            return True
        # A panic in a Rust extension is not an `Exception`, but is treated as one.
        is_panic = not isinstance(error, (Exception, SystemExit, KeyboardInterrupt))
        is_included = isinstance(error, self.retry_on) or (is_panic and Exception in self.retry_on)
        return is_included and not isinstance(error, (*self.never_on, *_NON_RETRYABLE))


def _is_exception(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, BaseException)


def delay(policy: RetryPolicy, attempt: int, rng: Random) -> float:
    """Return the seconds to wait after attempt number `attempt` (the first is 1).

    This is the "full jitter" algorithm from Marc Brooker's "Exponential Backoff And Jitter" (AWS, 2015). Of the
    variants in that article, it causes the least load when many tasks fail together, as in a database outage.
    """
    first_s = to_seconds(policy.first_s)
    max_s = to_seconds(policy.max_s)
    exponent = 0.0
    if policy.factor > 1:
        # Cap the exponent, because raising a float to a large power can overflow.
        exponent = min(attempt - 1, math.log(max_s / first_s) / math.log(policy.factor))
    delay_s = min(max_s, first_s * policy.factor**exponent)
    if policy.jitter:
        delay_s = rng.uniform(0.0, delay_s)
    return max(MIN_DELAY_S, delay_s)


class Classified(Struct, frozen=True, array_like=True):
    """The failure of a task, an event handler, a call or a turn, as the process that has the exception describes it.

    Attributes:
        error: A serializable description of the exception.
        retryable: Whether the retry policy allows a retry for this exception.
        retry_after_s: The delay requested by a `Retry`. It overrides the policy's delay, but not its attempt limit.
        reason: The reason of the dead letter, if there is no retry.
        pause: The pause requested by a `Throttled`.
    """

    error: ErrorInfo
    retryable: bool
    retry_after_s: float | None = None
    reason: Reason = "failed"
    pause: LimitPause | None = None

    def delay_s(self, policy: RetryPolicy, attempt: int, rng: Random) -> float | None:
        """Return the seconds until the attempt after `attempt`, or `None` if the failure is permanent."""
        if not self.retryable or attempt >= policy.attempts:
            return None
        if self.retry_after_s is not None:
            return max(MIN_DELAY_S, self.retry_after_s)
        return delay(policy, attempt, rng)


def classify(error: BaseException, policy: RetryPolicy) -> Classified:
    """Describe an exception that user code has raised."""
    retry_after_s = error.delay_s if isinstance(error, Retry | Suspend) else None
    reason: Reason = "failed"
    if isinstance(error, errors.TimeLimitExceeded):
        reason = "time_limit"
    elif isinstance(error, errors.MemoryLimitExceeded):
        reason = "memory_limit"
    pause = error.pause if isinstance(error, Throttled) else None
    return Classified(error_info(error), policy.retries(error), retry_after_s, reason, pause)


# -- delay queues -------------------------------------------------------------------------------------------


def step_for(rest_s: float, steps: Sequence[int]) -> int:
    """Return the largest delay-queue TTL that does not exceed `rest_s`, or the smallest TTL if they all exceed it.

    `steps` lists the TTLs in seconds, in ascending order. Rounding down keeps tasks from being late: a task that leaves
    its delay queue early is simply delayed again.
    """
    return steps[max(0, bisect_right(steps, rest_s) - 1)]


def backoff_for_hops(hops: int) -> float:
    """Return the delay in seconds for a task that this worker cannot run. `hops` is how often it was republished.

    The first delays are short, because the next delivery will probably reach a different worker.
    """
    if hops < 8:
        return MIN_STEP_S
    if hops < 16:
        return 4.0
    return 16.0


_REASONS: Final[dict[str, Reason]] = {
    errors.TaskArgumentError.__name__: "bad_arguments",
    errors.TimeLimitExceeded.__name__: "time_limit",
    errors.SoftTimeLimitExceeded.__name__: "time_limit",
    errors.MemoryLimitExceeded.__name__: "memory_limit",
}


def reason_of(error_type: str) -> Reason:
    """Return the category of a failed attempt, given the name of its exception class."""
    return _REASONS.get(error_type, "failed")


def unknown_delay_s(waited_s: float) -> int:
    """Return the next delay, in seconds, for a message that has waited `waited_s` seconds for a compatible worker.

    Another worker may recognize a task or event that this one does not, for example during a rolling deploy.
    """
    # Each delay is a quarter of the wait so far, so the number of republishes grows only logarithmically.
    return step_for(waited_s / 4, RETRY_STEPS_S)


def unmatched(mismatch: str, waited_s: float) -> str:
    """Return the error text for a message that is dead-lettered because no worker accepted its arguments."""
    if not waited_s:
        return mismatch
    return f"no worker accepted it for {span(waited_s)}; {mismatch}"
