"""The log events of tasks. `at` is the time of day in UTC.

`level` is the log level, by default `info`. `str(event)` is the text of the log line, and `logger` the name of the
standard logger that gets it if the program does not handle events itself.
"""

from __future__ import annotations

from datetime import datetime

from msgspec import Struct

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

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: attempt {self.attempt} started after {self.wait_s:.3g} s"


class TaskFinished(TaskEvent, frozen=True, kw_only=True):
    """The task has ended, and its result is stored. `run_s`: seconds of the last attempt."""

    state: TaskState
    run_s: float

    level = "debug"

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: {self.state} after {self.run_s:.3g} s"


class TaskRetried(TaskEvent, frozen=True, kw_only=True):
    """An attempt failed, and another one follows in `delay_s` seconds.

    Only the event of the first attempt has a `traceback`, because the others mostly repeat it.
    """

    error: str
    delay_s: float
    traceback: str | None = None

    level = "warning"

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: attempt {self.attempt}: {self.error}; again in {self.delay_s:g} s"


class TaskRequeued(TaskEvent, frozen=True, kw_only=True):
    """The task was handed back to its queue. No attempt is counted."""

    why: str

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: handed back: {self.why}"


class DuplicateResult(TaskEvent, frozen=True, kw_only=True):
    """The task was delivered again after it had ended, or after another delivery had come as far. Its result stays."""

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: delivered again after its end; the first result stays"


class ThreadAbandoned(TaskEvent, frozen=True, kw_only=True):
    """The task exceeded its time limit in a thread. The thread cannot be killed, and keeps its share until it ends."""

    level = "warning"

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: over its time limit; its thread cannot be stopped, and runs on"


class WorkerCrashed(TaskEvent, frozen=True, kw_only=True):
    """The worker process crashed while it ran the task. The broker will deliver the task again."""

    error: str

    level = "warning"

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: {self.error}; it will be delivered again"


class TaskIsolated(TaskEvent, frozen=True, kw_only=True):
    """The task runs alone, because it may have crashed its workers.

    The executor hands back all waiting tasks, and accepts none until this one has ended. `crashes`: how many workers
    crashed while they had the task.
    """

    crashes: int

    level = "warning"

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: {self.crashes} workers were lost with it; it is run alone"


class TaskUnknown(TaskEvent, frozen=True, kw_only=True):
    """This executor does not know the task's name or signature, and offers it to others for up to `timeout_s` seconds.

    Emitted once for each name. `mismatch` describes the arguments that do not match; it is empty for an unknown name.
    """

    timeout_s: float
    mismatch: str = ""

    level = "warning"

    def __str__(self) -> str:
        offered = f"such tasks are offered to other workers for up to {self.timeout_s:g} s"
        if self.mismatch:
            return f"{self.worker} has a different signature for {self.mismatch}; {offered}"
        return f"{self.worker} has no handler of {self.name}; {offered}"


class TaskRejected(TaskEvent, frozen=True, kw_only=True):
    """The task can never run: its name is unknown, its arguments are wrong, or it is too large."""

    reason: Reason
    error: str

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: refused ({self.reason}): {self.error}"


class PermitLost(TaskEvent, frozen=True, kw_only=True):
    """The task's permit under `at_once` could not be renewed. It is stopped, unless it `still_running` in a thread."""

    still_running: bool

    level = "warning"

    def __str__(self) -> str:
        then = "its thread runs on, so at_once may be exceeded" if self.still_running else "it is stopped"
        return f"{self.name} {self.task_id}: cannot renew its permit; {then}"


class LimitsUnavailable(WorkerEvent, frozen=True, kw_only=True):
    """The store gives no permits, so tasks with a limit wait. Emitted once for each outage."""

    error: str

    level = "warning"

    def __str__(self) -> str:
        return f"{self.worker}: tasks with a limit wait for the store: {self.error}"


class ConsumerStalled(WorkerEvent, frozen=True, kw_only=True):
    """A consumer gets no deliveries although `ready` messages wait in its queue. The executor subscribes again.

    `silent_s`: seconds since its last delivery, or since its queue was last empty.
    """

    queue: str
    ready: int
    silent_s: float

    level = "warning"

    def __str__(self) -> str:
        return f"{self.worker}: {self.queue} has {self.ready} messages and delivers none; subscribing again"


class QueueUnavailable(WorkerEvent, frozen=True, kw_only=True):
    """An executor cannot subscribe to one of its queues, and keeps trying. Emitted once."""

    queue_tier: str
    priority: Priority
    error: str

    level = "warning"

    def __str__(self) -> str:
        return f"{self.worker}: {self.error}"


class FlowDelayed(WorkerEvent, frozen=True, kw_only=True):
    """A flow could not be advanced, because of the broker or the store. The reaper tries again."""

    flow_id: str
    error: str

    level = "warning"

    def __str__(self) -> str:
        return f"{self.worker}: flow {self.flow_id} waits for the dlq-reaper to try again: {self.error}"


class ResultUnrecorded(WorkerEvent, frozen=True, kw_only=True):
    """The store is unavailable, so results go to `results.pending`; or it has recovered (`away` is false).

    `unrecorded`: how many results of this worker have gone there so far.
    """

    away: bool
    unrecorded: int = 0
    error: str = ""

    level = "warning"

    def __str__(self) -> str:
        if self.away:
            return f"{self.worker}: results cannot be recorded: {self.error}"
        return f"{self.worker}: results are recorded again"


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

    def __str__(self) -> str:
        what = f"{self.name or 'a message'} {self.task_id}".rstrip()
        return f"{what} of {self.origin}: given up ({self.reason}): {self.error}; it is a dead letter"


class DeadLetterStored(WorkerEvent, frozen=True, kw_only=True):
    """The reaper has stored a dead letter, of a task or of any other message."""

    dead_letter_id: str
    reason: Reason

    level = "debug"

    def __str__(self) -> str:
        return f"dead letter {self.dead_letter_id} ({self.reason}) is stored"


class DeadLetterReplayed(WorkerEvent, frozen=True, kw_only=True):
    """A policy has replayed a dead letter's task as this `generation`. It starts in `delay_s` seconds."""

    task_id: str
    name: str
    reason: str
    generation: int
    delay_s: float

    def __str__(self) -> str:
        return f"{self.name} {self.task_id}: published again after it was given up ({self.reason})"
