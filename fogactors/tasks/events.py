"""The telemetry events of tasks and workers, and those that all kinds of messages share.

In every event, `at` is the time in UTC. See `fogactors.logs.events` for the meaning of the `level` and `logger`
attributes.
"""

from datetime import datetime
from typing import Final, Literal

from msgspec import Struct

from fogactors.wire.messages import Priority, Reason, TaskState

_LOGGERS: Final = {
    "task": "fogactors.tasks",
    "event": "fogactors.events",
    "call": "fogactors.calls",
    "actor": "fogactors.actors",
}


class MessageEvent(Struct, frozen=True, kw_only=True):
    """The base class for the outcomes that tasks, events, calls and messages to durable actors have in common.

    Attributes:
        at: The time in UTC.
        kind: `task`, `event`, `call` or `actor`, as in middleware. It also selects the logger.
        message_id: The ID of the message. It may be empty if the message could not be decoded.
        name: The task name, event type, name of the remote function, or `<class>.<method>` of an actor.
        service: The service or task queue of a task that is retried, unless the task is defined with `@task`.
        worker: The name of the worker, such as `node-1/light`, for a task. The path of the server's actor for a call.
        queue: The queue of an event or of a dead-lettered task, or the address of an actor.
        queue_tier: The tier of the queue that a task came from. It is not set for a dead letter.
        priority: The priority of that queue.
        correlation_id: The ID that an event shares with related messages, if any.
        traceparent: The W3C trace context of a task, event or call, if any.
    """

    at: datetime
    kind: Literal["task", "event", "call", "actor"]
    message_id: str
    name: str
    service: str | None = None
    worker: str | None = None
    queue: str | None = None
    queue_tier: str | None = None
    priority: Priority | None = None
    correlation_id: str | None = None
    traceparent: str | None = None

    @property
    def logger(self) -> str:
        """The name of the logger."""
        return _LOGGERS[self.kind]


class MessageRetried(MessageEvent, frozen=True, kw_only=True):
    """An attempt to run a task, an event handler or an actor's turn failed, and will be retried.

    Attributes:
        attempt: The number of the attempt that failed, starting at 1.
        error: A summary of the error.
        delay_s: The delay before the retry, in seconds.
        traceback: The traceback. It is included only for the first attempt, because later ones usually repeat it.
    """

    attempt: int
    error: str
    delay_s: float
    traceback: str | None = None

    level = "warning"


class MessageDeadLettered(MessageEvent, frozen=True, kw_only=True):
    """A task, an event or a message to an actor failed permanently. For an actor, `message_id` is the dead letter's ID.

    Attributes:
        reason: The reason for the failure, such as `failed` or `time_limit`.
        error: A summary of the error.
        kept: Whether the message was stored as a dead letter. A subscription without a group drops its event instead,
            because it has no durable queue to which the event could be replayed.
        traceback: The traceback, if there is one.
    """

    reason: Reason
    error: str
    kept: bool = True
    traceback: str | None = None

    level = "error"
    is_exception = True


class MessageUnknown(MessageEvent, frozen=True, kw_only=True):
    """This worker has no function that matches a task or an event, so it leaves the message for another worker.

    This is emitted once per task name, and at most once a minute for each subscription.

    Attributes:
        timeout_s: The maximum time in seconds that the message waits for a compatible worker.
        mismatch: A description of the arguments or data that do not match. It is empty if a task's name is unknown.
    """

    timeout_s: float
    mismatch: str

    level = "warning"


class RequestFailed(MessageEvent, frozen=True, kw_only=True):
    """A call or an ask failed, or the reply to a call could not be sent. The caller receives the error if possible.

    Attributes:
        error: A summary of the error.
        traceback: The traceback, if the function raised an exception.
    """

    error: str
    traceback: str | None = None

    level = "warning"


class WorkerEvent(Struct, frozen=True, kw_only=True):
    """An event emitted by a worker. `worker` is the worker's name, such as `node-1/light`."""

    at: datetime
    worker: str

    logger = "fogactors.tasks"


class TaskEvent(WorkerEvent, frozen=True, kw_only=True):
    """The base class for events about a single task.

    `queue_tier` is the tier of the queue that the task came from. It may be a smaller tier than the executor's.
    `service` is set when a task of a service or task queue starts, finishes or is rejected.
    """

    task_id: str
    name: str
    service: str | None = None
    queue_tier: str
    priority: Priority
    attempt: int
    traceparent: str | None = None


class TaskRedelivered(TaskEvent, frozen=True, kw_only=True):
    """The worker has received a task after an earlier delivery failed, because of a crash or a lost connection.

    `failed_deliveries` is the broker's count. The task may not have started before. Before RabbitMQ 4.3, the count also
    includes deliveries that a worker requeued.
    """

    failed_deliveries: int

    level = "debug"


class TaskStarted(TaskEvent, frozen=True, kw_only=True):
    """An attempt to run a task has started.

    `wait_s` is the number of seconds since the task was created or became eligible to start.
    """

    wait_s: float

    level = "debug"


class TaskFinished(TaskEvent, frozen=True, kw_only=True):
    """The task has finished and its result is stored. `run_s` is the duration of the last attempt, in seconds."""

    state: TaskState
    run_s: float

    level = "debug"


class TaskRequeued(TaskEvent, frozen=True, kw_only=True):
    """The task was requeued. This does not count as an attempt.

    `was_waiting` is true if the task was still waiting for a slot or a limit. Those events are logged at debug level,
    because a drain or a pause can requeue a thousand waiting tasks at once.
    """

    reason: str
    was_waiting: bool = False

    @property
    def level(self) -> str:
        """The log level."""
        return "debug" if self.was_waiting else "info"


class BatchStarted(TaskEvent, frozen=True, kw_only=True):
    """A batch of `size` items has started. The other fields describe its first item."""

    service: str | None = None
    size: int

    level = "debug"


class TaskSuspended(TaskEvent, frozen=True, kw_only=True):
    """The task has left its worker to wait for a time, a signal or a result. This does not count as an attempt."""

    note: str

    level = "debug"


class DuplicateResult(TaskEvent, frozen=True, kw_only=True):
    """A duplicate delivery was ignored because the task had already finished or was handled by another delivery.

    The stored result is unchanged.
    """


class ThreadAbandoned(TaskEvent, frozen=True, kw_only=True):
    """A task or step that runs in a thread was cancelled or exceeded its time limit.

    The thread cannot be killed, so it occupies its slot until it exits.
    """

    level = "warning"


class ResultsNotHeld(TaskEvent, frozen=True, kw_only=True):
    """The store did not extend the retention of `count` results, which may expire before this task reads them.

    The worker keeps retrying, and does not repeat this event until a request has succeeded.
    """

    count: int
    error: str

    level = "warning"


class WorkerStuck(WorkerEvent, frozen=True, kw_only=True):
    """More than half of the worker's capacity is held by threads that have far exceeded their time limits.

    `threads` is the number of threads, and `names` lists their tasks. A worker process drains and is replaced. In
    in-process mode, the capacity stays reserved until the threads exit.
    """

    threads: int
    names: str

    level = "error"


class WorkerQuarantined(WorkerEvent, frozen=True, kw_only=True):
    """This worker now takes only occasional tasks from `queue`, because they keep failing here but succeed elsewhere.

    `failures` is the number of consecutive failures, and `names` lists their tasks.
    """

    queue: str
    failures: int
    names: str

    level = "error"


class QuarantineEnded(WorkerEvent, frozen=True, kw_only=True):
    """The worker has resumed consuming from `queue`.

    Either a task succeeded on this worker, or the failing tasks no longer succeed elsewhere.
    """

    queue: str


class WorkerCrashed(TaskEvent, frozen=True, kw_only=True):
    """The child process crashed while running the task. The broker will redeliver the task."""

    error: str

    level = "warning"


class TaskIsolated(TaskEvent, frozen=True, kw_only=True):
    """The task is running in isolation, because it is suspected of crashing other workers.

    The executor requeues all waiting tasks and accepts no new ones until this task finishes. `crashes` is the number
    of workers that crashed while holding the task.
    """

    crashes: int

    level = "warning"


class TaskRejected(TaskEvent, frozen=True, kw_only=True):
    """The task can never run: its name is unknown, its arguments are wrong, or it is too large."""

    reason: Reason
    error: str


class CancellationsUnknown(WorkerEvent, frozen=True, kw_only=True):
    """A worker that has just connected cannot read the cancellations from either the store or the broker.

    Attributes:
        waits: Whether the worker waits for either server. If false, it takes tasks and may run a cancelled one.
    """

    waits: bool
    error: str

    level = "warning"


class ConsumerStalled(WorkerEvent, frozen=True, kw_only=True):
    """A consumer is idle even though `ready` messages are waiting in its queue. The executor will resubscribe.

    `silent_s` is the number of seconds since the last delivery, or since the queue was last empty.
    """

    queue: str
    ready: int
    silent_s: float

    level = "warning"


class QueueUnavailable(WorkerEvent, frozen=True, kw_only=True):
    """An executor cannot subscribe to one of its queues and will keep retrying. This event is emitted only once."""

    queue_tier: str
    priority: Priority
    error: str

    level = "warning"


class StoreDataLost(WorkerEvent, frozen=True, kw_only=True):
    """The store was erased, or was restored to an earlier state."""

    error: str

    level = "warning"


class ResultsDelayed(WorkerEvent, frozen=True, kw_only=True):
    """The store is low on memory, so some of this worker's results must wait. This is logged once a minute."""

    level = "warning"


class DeadLetterStored(WorkerEvent, frozen=True, kw_only=True):
    """The reaper has stored a dead letter for a task or another message."""

    dead_letter_id: str
    reason: Reason

    level = "debug"


class DeliveryLimitReached(WorkerEvent, frozen=True, kw_only=True):
    """A task reached the broker's delivery limit and was requeued. Workers are probably losing their connections.

    `crashes` is the task's new crash count. The task fails permanently after four crashes.
    """

    task_id: str
    name: str
    crashes: int

    level = "warning"


class DeadLetterReplayed(WorkerEvent, frozen=True, kw_only=True):
    """A dead-lettered task was replayed automatically, and will start in `delay_s` seconds.

    `generation` is the task's new generation number, which increases with each replay.
    """

    task_id: str
    name: str
    reason: str
    generation: int
    delay_s: float
