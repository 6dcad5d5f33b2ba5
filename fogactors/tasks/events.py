"""Log events emitted for tasks. In every event, `at` is the time in UTC.

See `fogactors.tasks.logs.events` for the meaning of the `level` and `logger` attributes.
"""

from __future__ import annotations

from datetime import datetime

from msgspec import Struct

from fogactors.wire.messages import Priority, Reason, TaskState


class WorkerEvent(Struct, frozen=True, kw_only=True):
    """An event emitted by a worker. `worker` is the worker's name, such as `node-1/light`."""

    at: datetime
    worker: str

    logger = "fogactors.tasks"


class TaskEvent(WorkerEvent, frozen=True, kw_only=True):
    """The base class for events about a single task.

    `queue_tier` is the tier of the queue that the task came from. It may be a smaller tier than the executor's.
    """

    task_id: str
    name: str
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


class TaskRetried(TaskEvent, frozen=True, kw_only=True):
    """An attempt failed, and the task will be retried in `delay_s` seconds.

    `traceback` is set only for the first attempt, because later attempts usually have the same traceback.
    """

    error: str
    delay_s: float
    traceback: str | None = None

    level = "warning"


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


class TaskUnknown(TaskEvent, frozen=True, kw_only=True):
    """The executor does not recognize the task's name or signature, so it leaves the task for another executor.

    The task waits up to `timeout_s` seconds for a matching executor. This event is emitted once per task name.
    `mismatch` describes the arguments that do not match, and is empty if the name is unknown.
    """

    timeout_s: float
    mismatch: str = ""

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


class TaskDeadLettered(WorkerEvent, frozen=True, kw_only=True):
    """A message was dead-lettered. `task_id` and `name` are empty if the message could not be decoded."""

    reason: Reason
    task_id: str = ""
    name: str = ""
    origin: str = ""
    traceparent: str | None = None
    error: str = ""
    traceback: str | None = None

    level = "error"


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
