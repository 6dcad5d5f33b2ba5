"""The log events of tasks. `at` is the time of day in UTC.

`fogactors.tasks.event_log` describes `level` and `logger`.
"""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from msgspec import Struct

from fogactors.deprecated import deprecated_names
from fogactors.messages import Priority, Reason, TaskState


class WorkerEvent(Struct, frozen=True, kw_only=True):
    """An event of a worker. `worker` is its name, such as `node-1/light`."""

    at: datetime
    worker: str

    logger = "fogactors.tasks"


class TaskEvent(WorkerEvent, frozen=True, kw_only=True):
    """An event of one task. `queue_tier` is the tier of its queue, which may be smaller than that of the executor."""

    task_id: str
    name: str
    queue_tier: str
    priority: Priority
    attempt: int
    traceparent: str | None = None


class TaskStarted(TaskEvent, frozen=True, kw_only=True):
    """An attempt has started. `wait_s`: seconds since the task was created, or since it was allowed to start."""

    wait_s: float

    level = "debug"


class TaskFinished(TaskEvent, frozen=True, kw_only=True):
    """The task has ended, and its result is stored. `run_s`: seconds of the last attempt."""

    state: TaskState
    run_s: float

    level = "debug"


class TaskRetried(TaskEvent, frozen=True, kw_only=True):
    """An attempt failed, and another one follows in `delay_s` seconds.

    Only the event of the first attempt has a `traceback`, because the others mostly repeat it.
    """

    error: str
    delay_s: float
    traceback: str | None = None

    level = "warning"


class TaskRequeued(TaskEvent, frozen=True, kw_only=True):
    """The task was handed back to its queue. No attempt is counted."""

    reason: str


class DuplicateResult(TaskEvent, frozen=True, kw_only=True):
    """The task was delivered again after it had ended, or after another delivery had come as far. Its result stays."""


class ThreadAbandoned(TaskEvent, frozen=True, kw_only=True):
    """The task exceeded its time limit in a thread. The thread cannot be killed, and keeps its share until it ends."""

    level = "warning"


class WorkerCrashed(TaskEvent, frozen=True, kw_only=True):
    """The worker process crashed while it ran the task. The broker will deliver the task again."""

    error: str

    level = "warning"


class TaskIsolated(TaskEvent, frozen=True, kw_only=True):
    """The task runs alone, because it may have crashed its workers.

    The executor hands back all waiting tasks, and accepts none until this one has ended. `crashes`: how many workers
    crashed while they had the task.
    """

    crashes: int

    level = "warning"


class TaskUnknown(TaskEvent, frozen=True, kw_only=True):
    """This executor does not know the task's name or signature, and offers it to others for up to `timeout_s` seconds.

    Emitted once for each name. `mismatch` describes the arguments that do not match; it is empty for an unknown name.
    """

    timeout_s: float
    mismatch: str = ""

    level = "warning"


class TaskRejected(TaskEvent, frozen=True, kw_only=True):
    """The task can never run: its name is unknown, its arguments are wrong, or it is too large."""

    reason: Reason
    error: str


class PermitLost(TaskEvent, frozen=True, kw_only=True):
    """The task's permit under `at_once` could not be renewed. It is stopped, unless it `still_running` in a thread."""

    still_running: bool

    level = "warning"


class LimitsUnavailable(WorkerEvent, frozen=True, kw_only=True):
    """The store gives no permits, so tasks with a limit wait. Emitted once for each outage."""

    error: str

    level = "warning"


class ConsumerStalled(WorkerEvent, frozen=True, kw_only=True):
    """A consumer gets no deliveries although `ready` messages wait in its queue. The executor subscribes again.

    `silent_s`: seconds since its last delivery, or since its queue was last empty.
    """

    queue: str
    ready: int
    silent_s: float

    level = "warning"


class QueueUnavailable(WorkerEvent, frozen=True, kw_only=True):
    """An executor cannot subscribe to one of its queues, and keeps trying. Emitted once."""

    queue_tier: str
    priority: Priority
    error: str

    level = "warning"


class FlowDelayed(WorkerEvent, frozen=True, kw_only=True):
    """A flow could not be advanced, because of the broker or the store. The reaper tries again."""

    flow_id: str
    error: str

    level = "warning"


class ResultStoreUnavailable(WorkerEvent, frozen=True, kw_only=True):
    """The store is unavailable, so results go to `results.pending`. `unrecorded` is their total so far."""

    unrecorded: int = 0
    error: str

    level = "warning"


class ResultStoreRecovered(WorkerEvent, frozen=True, kw_only=True):
    """Results are being stored again. `unrecorded` is the total that this worker sent to `results.pending`."""

    unrecorded: int = 0


class TaskDeadLettered(WorkerEvent, frozen=True, kw_only=True):
    """A message became a dead letter. `task_id` and `name` are empty if it could not be decoded."""

    reason: Reason
    task_id: str = ""
    name: str = ""
    origin: str = ""
    traceparent: str | None = None
    error: str = ""
    traceback: str | None = None

    level = "error"


class DeadLetterStored(WorkerEvent, frozen=True, kw_only=True):
    """The reaper has stored a dead letter, of a task or of any other message."""

    dead_letter_id: str
    reason: Reason

    level = "debug"


class DeadLetterReplayed(WorkerEvent, frozen=True, kw_only=True):
    """A policy has replayed a dead letter's task as this `generation`. It starts in `delay_s` seconds."""

    task_id: str
    name: str
    reason: str
    generation: int
    delay_s: float


if not TYPE_CHECKING:
    __getattr__ = deprecated_names(__name__)
