"""The possible outcomes of a delivery. `Settler` implements each of them."""

from typing import Final

from msgspec import Raw, Struct

from fogactors.tasks.define.placement import Placement
from fogactors.tasks.define.retry import LimitPause
from fogactors.wire.messages import ErrorInfo, Reason


class Succeeded(Struct, frozen=True):
    """The attempt succeeded.

    If it has no value to store, `note` explains why. If it returned a flow, `flow_id` identifies that flow.
    """

    value: Raw
    note: str | None = None
    skipped: bool = False
    flow_id: str | None = None


class RetryLater(Struct, frozen=True):
    """The attempt failed, and the retry policy allows another one in `delay_s` seconds.

    If `is_published` is true, the task has submitted its next attempt itself.
    """

    error: ErrorInfo
    delay_s: float
    is_published: bool = False


class FailedPermanently(Struct, frozen=True):
    """The task failed, and will not be retried."""

    reason: Reason
    error: ErrorInfo


class Cancelled(Struct, frozen=True):
    """The task was cancelled. `with_flow` is true if the task is a member of a flow that was cancelled as a whole.

    `may_resume` is true if the task is a member of a flow that has failed, and will run if the flow is resumed.
    `is_replaced` is true if the task's `keep_latest` option discarded it in favor of a newer task.
    """

    with_flow: bool = False
    may_resume: bool = False
    is_replaced: bool = False


class Duplicate(Struct, frozen=True):
    """The task already has a result, or another copy of its message has taken over."""


class Recorded(Struct, frozen=True):
    """While disconnected, this worker recorded the attempt's outcome. The delivery only needs to be acknowledged."""


class Crashed(Struct, frozen=True):
    """The task's process died, or its permit expired without a store error. The redelivery counts as a crash."""

    error: str


class Returned(Struct, frozen=True):
    """The task has not started, and goes back to its queue so that another worker can take it immediately.

    `reason` is empty if this worker is simply full, which is too common to log. A task that has raised `Throttled` is
    also returned, with a `pause` for its limit.
    """

    reason: str = ""
    pause: LimitPause | None = None


class NotRun(Struct, frozen=True):
    """The task could not run to completion here, and is requeued after a short delay. No attempt is used.

    `may_have_run` is false if the attempt started, but is known not to have called the task's function.
    """

    reason: str
    may_have_run: bool = True


class Postponed(Struct, frozen=True):
    """The task cannot run yet, and waits in a delay queue for at most `delay_s` seconds."""

    delay_s: float


class Suspended(Struct, frozen=True):
    """The task waits for something that `note` describes. It runs again when that arrives, or in `delay_s` seconds."""

    delay_s: float
    note: str


class Moved(Struct, frozen=True):
    """The task must wait for its turn in the store. Moving it there needs no capacity, and can have another outcome."""


class Early(Struct, frozen=True):
    """The task was delivered `rest_s` seconds before its start time."""

    rest_s: float


class Mismatch(Struct, frozen=True):
    """The task does not match this worker's code, but may match another worker's.

    `reason` describes the mismatched arguments. It is empty if the task's name is unknown.
    """

    reason: str


class TooLarge(Struct, frozen=True):
    """The task needs more CPU or memory than this worker can provide, so it waits for another worker."""

    reason: str


class Rerouted(Struct, frozen=True):
    """The task belongs in the queue of the placement that its definition declares."""

    placement: Placement


class Recycled(Struct, frozen=True):
    """The message is close to the broker's delivery limit, so it is replaced by a copy with a delivery count of 0."""


Unfinished = Crashed | NotRun | Mismatch | Returned | Postponed | Suspended
AttemptOutcome = Succeeded | RetryLater | FailedPermanently | Cancelled | Unfinished
Outcome = AttemptOutcome | Duplicate | Recorded | Moved | Early | TooLarge | Rerouted | Recycled

CONCLUSIVE: Final = (Succeeded, RetryLater, FailedPermanently, Cancelled, Recorded)
"""The outcomes that conclude an attempt. After any other outcome, the same attempt still has to run."""
POSTPONING: Final = (RetryLater, Postponed, Suspended, Early, NotRun, Mismatch, TooLarge, Rerouted, Recycled)
"""The outcomes after which a copy of the task waits in the broker, or is suspended."""


def delay_of(outcome: Outcome) -> float:
    """Return the seconds for which an outcome delays its task. Short backoffs count as 0."""
    match outcome:
        case RetryLater() | Postponed() | Suspended():
            return outcome.delay_s
        case Early():
            return outcome.rest_s
        case _:
            return 0.0
