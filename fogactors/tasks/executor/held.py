"""The executor's record of a delivered task."""

from collections import deque
from collections.abc import Hashable, Sequence
from datetime import datetime
from typing import Any, Self, cast
lazy from weakref import ref

from msgspec.structs import replace
lazy import anyio

from fogactors.bus.base import Delivery
from fogactors.store.results import FollowUp
from fogactors.tasks.executor.jobs import Job
from fogactors.tasks.executor.state import Entry
from fogactors.wire.messages import TaskMessage, TaskResult
lazy from fogactors.logs.output import Tail
lazy from fogactors.tasks.define.batch import BatchTaskDef
lazy from fogactors.tasks.define.handle import Handle
lazy from fogactors.tasks.define.task import TaskDef
lazy from fogactors.tasks.executor.hooks import ExecutorHooks
lazy from fogactors.tasks.run.interception import Interceptor


class HeldTask(Entry, kw_only=True):
    """A task that has been delivered to an executor. The state machine owns the inherited fields.

    Attributes:
        task: The decoded message.
        definition: The task's function and options.
        hooks: The hooks of the features that the task uses. A plain task has none.
        delivery: The most recent delivery of the message.
        since: When the task was delivered, on the event loop's clock.
        due: The earliest time at which the task may start, on the same clock.
        limit_s: The time limit, in seconds.
        crashes: The number of processes that are known to have died during this attempt, or `None` until the store has
            been queried.
        received: The wall-clock equivalent of `since`. It is computed when the task's status is first needed.
        job: The asyncio task that runs the function, while it is running.
        started: When the attempt started, or `None` if it has not.
        finished: When the attempt finished, or `None` if it has not.
        stop_signal: The signal with which the attempt was cancelled, if it was running.
        interceptor: The attempt's middleware, if there is any.
        output: What the attempt has printed and logged, if anything.
        result: The result of a successful attempt, once it has been sent to the store.
        follow_ups: The follow-ups that features have added. They run if a successful result is stored in a batch.
        resumed: The event that a suspended function is waiting for.
        stuck_threads: The number of the attempt's threads that are still running although they were interrupted.
        is_in_history: Whether the history shows the task as running.
        handles: The handles that the task has created and whose results have no hold yet, with their creation times.
        has_holds: Whether the attempt holds any results in the store.
        is_hold_failing: Whether the last request to hold results failed.
        items: The tasks with which a batch has started.
    """

    task: TaskMessage
    definition: "TaskDef[..., Any]"
    hooks: "Sequence[ExecutorHooks]" = ()
    delivery: Delivery
    since: float
    due: float = 0.0
    limit_s: float
    crashes: int | None = None
    received: datetime | None = None
    job: Job | None = None
    started: datetime | None = None
    finished: datetime | None = None
    stop_signal: int | None = None
    interceptor: "Interceptor | None" = None
    output: "Tail | None" = None
    result: TaskResult | None = None
    follow_ups: tuple[FollowUp, ...] = ()
    resumed: "anyio.Event | None" = None
    stuck_threads: int = 0
    is_in_history: bool = False
    handles: "deque[tuple[float, ref[Handle[Any]]]] | None" = None
    has_holds: bool = False
    is_hold_failing: bool = False
    items: "Sequence[HeldTask]" = ()

    @property
    def identity(self) -> Hashable:
        task = self.task
        return task.id, task.generation, task.attempt, task.submission

    @property
    def is_batchable(self) -> bool:
        """Whether the task can share store requests with other tasks, because no feature must prepare it."""
        return not any(hooks.prepares for hooks in self.hooks)

    @property
    def can_batch_result(self) -> bool:
        """Whether a success can be stored in a batch. A batch calls no hooks and does not recount crashes."""
        if self.result is not None:  # The store may have saved this result without replying.
            return False
        if not self.needs_preparation:
            return True
        has_new_crashes = self.crashes not in (None, self.task.crashes)
        needs_hooks = any(hooks.prepares and hooks.settles for hooks in self.hooks)
        return not (has_new_crashes or needs_hooks)

    @property
    def is_offloadable(self) -> bool:
        """Whether the task has `offload=True`, whether or not this run has been offloaded."""
        settings = self.definition.settings
        is_declared = settings.offload and settings.on is None
        return bool(is_declared or self.task.offload or self.task.offload_ticket)

    @property
    def may_have_run(self) -> bool:
        """Whether the task may already have a result. A first delivery needs no lookup in the store."""
        return self.delivery.redelivered or self.task.attempt > 1 or self.task.may_be_duplicate

    @property
    def attempts(self) -> int:
        """The number of times that the task has run, including this attempt and those that crashed."""
        runs = self.task.attempt if self.started else self.task.attempt - 1
        crashes = self.task.crashes if self.crashes is None else self.crashes
        return runs + crashes

    def adopt(self, redelivery: Self) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        self.subscription = redelivery.subscription
        self.delivery = redelivery.delivery
        self.since = redelivery.since
        self.task = replace(self.task, hops=redelivery.task.hops)

    def new_batch(self) -> Self:
        definition = cast("BatchTaskDef[Any, Any]", self.definition)
        return replace(self, key=object(), definition=definition.whole, hooks=(), members={})

    def event_fields(self, worker: str, at: datetime) -> dict[str, Any]:
        """Return the fields that every `TaskEvent` has."""
        task = self.task
        source = self.subscription.source
        return {
            "at": at,
            "worker": worker,
            "task_id": task.id,
            "name": task.name,
            "queue_tier": source.tier,
            "priority": source.priority,
            "attempt": task.attempt,
            "traceparent": task.traceparent,
        }

    def message_event_fields(self, worker: str, at: datetime) -> dict[str, Any]:
        """Return the fields of a `MessageEvent` about this task."""
        source = self.subscription.source
        return {
            "at": at,
            "kind": "task",
            "message_id": self.task.id,
            "name": self.task.name,
            "worker": worker,
            "queue_tier": source.tier,
            "priority": source.priority,
            "traceparent": self.task.traceparent,
        }
