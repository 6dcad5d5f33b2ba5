"""The fogactors exception hierarchy.

As in the Procrastinate library, the first line of a class docstring is the default message. A message is a single line
that states what failed and how to fix it. `Stop`, `Retry` and `Skip` are control flow rather than errors, so they are
defined alongside the code that handles them.
"""

from collections.abc import Sequence
from typing import Any, Final, Literal, cast

ErrorCode = Literal[
    "deadlock",  # The call would block the event loop or handler that it is waiting for.
    "dropped",  # A message was accepted, but was later discarded because the mailbox was full.
    "duplicate",  # The object is already registered, open or running.
    "eviction",  # The store is configured to evict keys.
    "persistence",  # The store does not write its data to disk.
    "expired",  # The dead letter is older than the stream's retention period.
    "in_use",  # The data directory is in use by another process.
    "invalid_name",  # The name, type or pattern is malformed.
    "mismatch",  # The arguments of a call do not match the server's version of the function.
    "no_consumer",  # The service has a queue, but no server is running.
    "no_queue",  # The service has no queue.
    "replaced",  # The dead-letter stream was deleted and recreated.
    "replica",  # The store is a read-only replica.
]


class FogError(Exception):
    """An error occurred in fogactors.

    This is the base class of all fogactors errors.

    Args:
        message: The error message. Defaults to the first line of the class's docstring.
        code: The value of the `code` attribute.

    Attributes:
        code: A stable identifier for the specific cause of the error. It is `None` unless the error class covers
            several causes.
    """

    def __init__(self, message: str | None = None, *, code: ErrorCode | None = None) -> None:
        self.code: ErrorCode | None = code
        if message is None:
            message = (type(self).__doc__ or "").strip().splitlines()[0]
        super().__init__(message)

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, a copy is created with `cls(*args)`, but the arguments of some subclasses differ from `args`.
        return type(self).__new__, (type(self),), vars(self) | {"args": self.args}


# -- configuration


class ConfigError(FogError):
    """The configuration is invalid.

    This error makes the `fogactors` command exit with code 2.

    Attributes:
        key: The dotted name of the invalid setting, if known.
        source: The file or environment variable that contains the error, if known. It is prefixed to the message.
    """

    def __init__(
        self, message: str | None = None, *, code: ErrorCode | None = None, key: str = "", source: str = ""
    ) -> None:
        super().__init__(f"{source}: {message}" if source else message, code=code)
        self.key = key
        self.source = source


class SpecError(ConfigError):
    """A child specification is invalid, so nothing was started."""


class UsageError(FogError):
    """The operation is not allowed at this time or in this context.

    For example, a service is not connected, a call would deadlock, or an actor's turn tried to wait for a task. The
    error is in the calling code. An invalid setting or option raises `ConfigError` instead.
    """


class NotAwaited(UsageError):
    """A task, handler or actor's turn called an operation such as `submit`, but never awaited it.

    The operation had no effect. The function is not retried, because it would repeat its other side effects.
    """


# -- actors


class ActorError(FogError):
    """An actor could not complete a request."""


class ActorDead(ActorError):
    """The actor is not running."""


class AskTimeout(ActorError):
    """The actor did not reply before the timeout."""


class MailboxFull(ActorError):
    """The actor's mailbox is full, so the message was rejected or dropped."""


class UnknownMethod(ActorError):
    """The durable actor's class does not have the method that a message names."""


class NoSuchChild(ActorError):
    """The supervisor has no child with this ID."""


class StartFailed(ActorError):
    """An actor failed to start.

    The original error, if any, is available as `__cause__`.
    """


class RestartIntensityExceeded(ActorError):
    """A supervisor failed because its children exceeded the restart limit."""


class ChildStuckError(ActorError):
    """A child did not exit after it was cancelled, so it cannot be replaced."""


class StrayCancellation(ActorError):
    """The code was cancelled unexpectedly, by a library or by event loop shutdown.

    The traceback shows where the cancellation was raised.
    """


class RemoteError(FogError):
    """An exception was raised in another actor or process.

    Attributes:
        type: The class name of the original exception.
        detail: The message of the original exception.
        traceback: The formatted remote traceback, or `None` if it is not available.
        code: `mismatch` if the server rejected a call's arguments, so that the function did not run.
    """

    def __init__(self, type: str, detail: str, *, traceback: str | None = None, code: ErrorCode | None = None) -> None:  # noqa: A002
        super().__init__(f"{type}: {detail}" if detail else type, code=code)
        self.type = type
        self.detail = detail
        self.traceback = traceback
        if traceback:
            self.add_note(f"Remote traceback:\n{traceback.rstrip()}")


# -- the bus


class BusError(FogError):
    """A broker operation failed.

    Attributes:
        unsent: The message that could not be published, if any, so that the caller can retry or save it.
    """

    def __init__(self, message: str | None = None, *, unsent: Any = None, code: ErrorCode | None = None) -> None:
        super().__init__(message, code=code)
        self.unsent = unsent


class BusUnavailable(BusError):
    """The broker is unreachable or did not confirm the message in time.

    Attributes:
        sent: Whether the message was already sent. If true, the broker may have received it despite the error.
    """

    def __init__(self, message: str | None = None, *, unsent: Any = None, sent: bool = False) -> None:
        super().__init__(message, unsent=unsent)
        self.sent = sent


class Unroutable(BusError):
    """No queue is bound to the message's exchange and routing key."""


class QueueFull(BusError):
    """The broker rejected the message because the queue is full or unavailable.

    The broker's nack does not distinguish between these two causes.
    """


class MessageTooLarge(BusError):
    """The message body exceeds the size limit; publish a reference to the data instead."""


class QueueMissing(BusError):
    """The queue does not exist; run `fogactors topology apply`."""


class StoppedAtBoot(FogError):
    """The process was stopped while waiting for the broker."""


class TopologyMismatch(BusError):
    """A queue or exchange already exists, but its arguments do not match the configured topology."""


class AccessRefused(BusError):
    """The broker rejected the credentials or denied access to the virtual host or operation."""


class BrokerUnsupported(AccessRefused):
    """The broker's version is not supported."""


# -- the store


class StoreError(FogError):
    """A store operation failed."""


class StoreUnavailable(StoreError):
    """The store is unreachable or is not accepting writes."""


class StoreUnreachable(StoreUnavailable):
    """The store cannot be reached or did not reply in time."""


class StoreOverloaded(StoreUnreachable):
    """A request was not sent, because it waited too long for the replies to earlier requests."""


class StoreFull(StoreUnavailable):
    """The store has no memory left for this kind of data. The request had no effect, and can be retried later."""


class PayloadStoreFull(StoreFull):
    """Payloads have used up their share of the store's memory, or the disk of the payload folder is full."""


class StepStoreUnavailable(StoreUnavailable):
    """A step timed out waiting for the store, or the store has no memory for a task's first step.

    If this is not caught, the task is requeued and no attempt is counted.
    """


class StoreRejected(StoreError, ConfigError):
    """The store rejected the credentials or denied the operation."""


class StoreUnsupported(StoreRejected):
    """The store's version, mode or configuration is not supported."""


class LeaseLost(StoreError):
    """The lease has expired or is held by another owner."""


# -- message encoding


class WireError(FogError):
    """A message could not be encoded or decoded."""


# -- tasks


class PayloadLost(FogError):
    """A large value or a file is missing or corrupt. The message names the payload and the possible causes."""


class TaskError(FogError):
    """A task could not be defined, submitted or completed."""


class TaskDefinitionError(TaskError, ConfigError):
    """The function cannot be used as a task."""


class FlowDefinitionError(TaskDefinitionError):
    """The steps do not form a valid flow."""


class FlowNotResumable(TaskError):
    """The flow cannot be resumed, because it has expired, was evicted or is incomplete in the store."""


class UnknownTask(TaskError):
    """No task is registered under this name; specify its module with --import or in [tasks] modules."""


class TaskArgumentError(TaskError):
    """The arguments do not match the task's signature."""


class IdempotencyConflict(TaskError):
    """The idempotency key was already used for a different request, so this request was not accepted."""


class TaskResultError(TaskError):
    """The task's function returned, but its value could not be encoded or stored; do not submit it again."""


class WaitTimeout(TaskError, TimeoutError):
    """A signal or the result of `Context.run` did not arrive in time. If the task does not catch this, it fails."""


class SignalRejected(TaskError):
    """A signal was not stored, because its value has the wrong type, or its task can no longer receive it."""


class StepsLost(TaskError):
    """The store has lost the steps of a suspended task. A replay of its dead letter runs the lost steps again."""


class StreamLost(TaskError):
    """The store does not have the rest of a task's stream."""


class InvalidCursor(TaskError, ValueError):
    """A value is not a cursor of the stream that is being read."""


class NoTierFits(TaskError):
    """No tier meets the task's resource requirements."""


class ResultTimeout(TaskError):
    """Timed out waiting for the result; the task may still run."""


class ResultExpired(ResultTimeout):
    """The task has finished, but its result has expired or was evicted; set a longer result_ttl on the task."""


class PartiallySubmitted(TaskError):
    """Only some of the tasks in a batch were submitted.

    Attributes:
        handles: The handles of the tasks that were submitted.
    """

    def __init__(self, message: str | None = None, handles: Sequence[Any] = ()) -> None:
        super().__init__(message)
        self.handles = list(handles)


class SubmitterClosed(TaskError):
    """The submitter was closed while waiting for a result; the task was not cancelled, so look up its result by ID."""


class TaskFailed(TaskError, RemoteError):
    """The task raised an exception and has no attempts left.

    Attributes:
        task_id: The ID of the failed task.
    """

    def __init__(self, type: str, detail: str, *, task_id: str = "", traceback: str | None = None) -> None:  # noqa: A002
        RemoteError.__init__(self, type, detail, traceback=traceback)
        self.task_id = task_id


class TaskCancelled(TaskError):
    """The task was cancelled before it finished."""


class TaskReplaced(TaskCancelled):
    """The task did not run, because its `keep_latest` or `debounce_s` option replaced it with a newer task."""


class TaskExpired(TaskError):
    """The task's deadline passed before it started, so it was not run."""


class WorkerLost(TaskError):
    """The task failed permanently because its worker crashed too many times while running it."""


class TimeLimitExceeded(TaskError):
    """The task ran longer than its time limit.

    Attributes:
        stack: Where the task's thread or child process was at that time, or an empty string if the exception's own
            traceback shows this.
    """

    stack: str = ""


class SoftTimeLimitExceeded(TimeLimitExceeded):
    """The task has reached its `soft_time_limit`. This is raised inside the task, which can catch it to clean up."""


class MemoryLimitExceeded(TaskError):
    """The task exceeded its memory limit."""


class ChildCrashed(TaskError):
    """A child process crashed while running a task."""


class ScheduleError(ConfigError):
    """A schedule is invalid, does not exist, or does not allow the requested change."""


class LimitError(ConfigError):
    """A limit or a field does not exist, or an override is invalid."""


class DeadLetterMissing(FogError):
    """No dead letter has this ID, or the dead letter is older than the stream's retention period."""


# -- calls


class NoSuchService(FogError):
    """No server is handling calls to this service."""


class CallTimeout(FogError):
    """The call timed out without a reply; it may still have been executed."""


class CallLost(BusUnavailable):
    """The reply channel was lost during the call; the call may have been executed or may still run."""


# -- exit codes

_CODES: Final[tuple[tuple[type[BaseException], int], ...]] = (
    (StoppedAtBoot, 0),
    (RestartIntensityExceeded, 4),
    (ConfigError, 2),
    (UsageError, 2),
    (AccessRefused, 2),
    (TopologyMismatch, 2),
    (QueueMissing, 2),
    (UnknownTask, 2),
    (TaskArgumentError, 2),
    (NoTierFits, 2),
    (BusUnavailable, 3),
)


def exit_code(error: BaseException) -> int:
    """Return the process exit code for an error.

    Chained causes and the members of exception groups are also checked. For example, if a child actor failed to start,
    the exit code is determined by the error that caused the failure.

    Args:
        error: The error that stopped the process.

    Returns:
        One of the codes listed in `fogactors.runtime.boot`, or 1 if the error has no specific code.
    """
    causes = [cause for leaf in leaves(error) for cause in _chain(leaf)]
    for kind, code in _CODES:
        if any(isinstance(cause, kind) for cause in causes):
            return code
    return 1


def leaves(error: BaseException) -> list[BaseException]:
    """Flatten a possibly nested exception group.

    Args:
        error: An exception or exception group.

    Returns:
        The individual exceptions in the group, or `[error]` if it is not a group.
    """
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        return [leaf for member in group.exceptions for leaf in leaves(member)]
    return [error]


def _chain(error: BaseException) -> list[BaseException]:
    links: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in links:
        links.append(cause)
        cause = cause.__cause__
    return links
