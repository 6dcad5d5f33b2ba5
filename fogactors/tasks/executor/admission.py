"""The checks before a task runs: can this executor run it, may it have run before, is it early, late or unknown?"""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from fogactors.bus.base import Delivery
from fogactors.calls import brief, error_info
from fogactors.errors import (
    MessageTooLarge,
    TaskDefinitionError,
    TaskExpired,
    UnknownTask,
    WireError,
    WorkerLost,
)
from fogactors.messages import DeadLetter, Reason, TaskMessage
from fogactors.store.clock import SKEW_WARNING_S, Clock, skew_text
from fogactors.store.flows import FLOW
from fogactors.tasks.deadletter import DIED, from_delivery, from_task
from fogactors.tasks.events import TaskRejected
from fogactors.tasks.executor.attempt import FailedPermanently
from fogactors.tasks.executor.intake import QueueSubscription
from fogactors.tasks.executor.settle import CRASHES_ALLOWED, HeldTask, failed_deliveries
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.tasks.retry import close_enough
from fogactors.tasks.task import Registry
from fogactors.tasks.task import task as define
from fogactors.tasks.tiers import Amount, Tiers
from fogactors.tasks.times import longest_s, time_limit_error
from fogactors.tasks.unknown import duration, next_delay_s
from fogactors.wire.codec import decode
from fogactors.wire.topology import TASK_DELIVERY_LIMIT, delayed_s

if TYPE_CHECKING:
    from fogactors.tasks.executor.config import ExecutorConfig


SUSPECT_AFTER: Final = 2
"""Crashes after which a task runs alone."""

GROWTH_BYTES: Final = 1024
"""Bytes that republishing may add to a message: counts, a time and an origin."""

MAX_UNKNOWN: Final = 10_000
"""Unknown names and tasks that one executor remembers. The limit is needed because they come from outside."""
REPORTED_NAMES: Final = 5
"""Unknown names that one executor includes in its heartbeat."""


@define(name="unknown", registry=Registry())
async def _unknown() -> None: ...


UNKNOWN_TASK: Final = _unknown
"""The definition of a held task whose name or signature this executor does not know. It never runs."""


class Rejection(Struct, frozen=True):
    """A delivery that cannot be run, and its dead letter. `task` is `None` if the message is no task."""

    subscription: QueueSubscription
    delivery: Delivery
    dead_letter: DeadLetter
    task: TaskMessage | None = None

    def event(self, worker: str) -> TaskRejected:
        dead_letter, source = self.dead_letter, self.subscription.source
        return TaskRejected(
            at=dead_letter.last,
            worker=worker,
            task_id=dead_letter.task_id or "",
            name=dead_letter.name or "",
            queue_tier=source.tier,
            priority=source.priority,
            attempt=dead_letter.attempts,
            reason=dead_letter.reason,
            error=brief(dead_letter.error),
        )


class Admission:
    """The checks of one executor at each delivery."""

    def __init__(self, registry: Registry, tiers: Tiers, config: ExecutorConfig) -> None:
        self._registry = registry
        self._tiers = tiers
        self._shares = {tier.name: tier.share for tier in tiers}
        self._max_body = config.max_body_bytes
        self._time_limit_s = config.time_limit_s
        self._longest_s = longest_s(config.consumer_timeout_s)
        self._unknown_for_s = config.unknown_for_s

    def read(
        self, subscription: QueueSubscription, delivery: Delivery, *, at: datetime, since: float
    ) -> HeldTask | Rejection:
        """Return the task of a delivery, or the reason to refuse it.

        Args:
            subscription: the consumer that got it.
            delivery: the delivery.
            at: the time of day.
            since: the same moment on the event loop's clock.
        """
        try:
            task = decode(delivery.body, TaskMessage, delivery.content_type)
        except WireError:
            return Rejection(subscription, delivery, from_delivery(delivery, at))
        source = subscription.source
        try:
            self._check(task, delivery)
            try:
                definition = self._registry.get(task.name)
            except UnknownTask as error:
                if task.unknown_s < self._unknown_for_s:
                    return HeldTask(
                        task, UNKNOWN_TASK, delivery, subscription, source, _NOTHING, since, self._time_limit_s
                    )
                if task.unknown_s:
                    raise UnknownTask(f"unknown to all executors for {duration(task.unknown_s)}; {error}") from None
                raise
            limit_s = task.time_limit or definition.settings.time_limit or self._time_limit_s
            if (detail := time_limit_error(limit_s, self._longest_s)) is not None:
                # The broker would redeliver it during each run.
                raise TaskDefinitionError(detail)
            # By the tier of the queue, not of the message: otherwise a task that never fits could block its queue.
            if task.cpu is None and task.memory_mb is None:
                amount = self._shares[source.tier]
            else:
                amount = self._tiers.amount(source.tier, task.cpu, task.memory_mb)
        except Exception as error:  # an unexpected error ends this delivery, not the executor
            info, reason = error_info(error), _REASONS.get(type(error), "rejected")
            ran = task.attempt - 1 + failed_deliveries(task, delivery)
            return Rejection(subscription, delivery, from_task(task, delivery, reason, info, attempts=ran, at=at), task)
        # The arguments of a flow step are checked later, when its input has been read.
        if FLOW not in task.id and (detail := definition.mismatch(task.args)):
            return HeldTask(
                task, UNKNOWN_TASK, delivery, subscription, source, _NOTHING, since, limit_s, mismatch=detail
            )
        return HeldTask(task, definition, delivery, subscription, source, amount, since, limit_s)

    def _check(self, task: TaskMessage, delivery: Delivery) -> None:
        size = len(delivery.body)
        if size > self._max_body + GROWTH_BYTES:
            # Other clients may publish larger messages. They could be run, but not retried or kept as a dead letter.
            text = f"the body is {size} bytes (limit {self._max_body}, [bus] max_body_bytes); submit a reference"
            raise MessageTooLarge(text)
        if task.crashes > CRASHES_ALLOWED:
            # The broker counts anew after each publish, so the message carries the earlier crashes.
            raise WorkerLost(DIED)


_NOTHING: Final = Amount(0.0, 0)

_REASONS: Final[dict[type[Exception], Reason]] = {UnknownTask: "unknown_task", WorkerLost: "worker_lost"}


def is_suspect(held: HeldTask) -> bool:
    """Return whether a task may be crashing its executors, which costs all other tasks there a delivery.

    A task in a worker process crashes only that process. A task with many failed deliveries may be breaking
    connections. The broker would soon dead-letter it, together with the tasks that were delivered beside it.
    """
    often = failed_deliveries(held.task, held.delivery) >= TASK_DELIVERY_LIMIT // 2
    return held.definition.mode != "process" and (held.crashes >= SUSPECT_AFTER or often)


def is_unknown(held: HeldTask) -> bool:
    """Return whether only another executor may know the task."""
    return held.definition is UNKNOWN_TASK


def may_have_run(held: HeldTask) -> bool:
    """Return whether a task may already have a result. For a fresh delivery the store need not be asked."""
    return held.delivery.redelivered or held.task.attempt > 1 or held.task.hops > 0


def is_checked_later(held: HeldTask) -> bool:
    """Return whether the store is asked about earlier runs only when the task has a permit.

    A task with a limit may come by many times before that. A redelivery is checked at once, to count its crash. So is a
    first delivery: the second copy of a schedule's run might get its permit after the result of the first has expired.
    """
    return held.definition.limit is not None and held.task.hops > 0 and not held.delivery.redelivered


def early_by(held: HeldTask, now: datetime, clock: Clock) -> float:
    """Return how many seconds a task must still wait; 0 if it may start now.

    The store's clock decides if it is known, otherwise the delay queue that the task comes from. The clock of this
    machine may be wrong by years.
    """
    task = held.task
    if task.not_before is not None and (clock.is_shared or task.wait_s is None):
        rest_s = (task.not_before - now).total_seconds()
    elif task.wait_s:
        death = held.delivery.death
        rest_s = task.wait_s - (delayed_s(death.queue) if death is not None else 0)
    else:
        return 0.0
    return 0.0 if close_enough(rest_s) else rest_s


def expired_outcome(task: TaskMessage, now: datetime, clock: Clock) -> FailedPermanently | None:
    """Return the outcome of a task whose deadline passed before its first start, otherwise `None`.

    Without the store's clock no task expires: a late run does less harm than a wrong clock.
    """
    if task.deadline is None or now <= task.deadline or task.attempt > 1 or not clock.is_shared:
        return None
    text = f"the task's deadline was {task.deadline.isoformat()}, but it had not started by {now.isoformat()}"
    if abs(clock.skew_s) >= SKEW_WARNING_S:
        text = f"{text} on the store's clock; {skew_text(clock.skew_s)}"
    return FailedPermanently("expired", error_info(TaskExpired(text)))


def waited_s(task: TaskMessage, now: datetime) -> float:
    """Return the seconds since a task was created, or since it was allowed to start."""
    ready = task.created if task.not_before is None else max(task.created, task.not_before)
    return max(0.0, (now - ready).total_seconds())


# -- tasks with an unknown name or signature


class UnknownTasks:
    """The tasks with an unknown name or signature that one executor has republished.

    Another executor may know them, as during a rolling deploy. So they go through the delay queues, each time for a
    quarter of the time that they have waited so far. No attempt and no crash is counted. The message carries the sum of
    these delays, so no clock is needed.
    """

    def __init__(self, worker: str) -> None:
        self._worker = worker
        self._names: set[str] = set()
        self._delayed: dict[str, tuple[float, HeldTaskStatus]] = {}

    def is_new_name(self, name: str) -> bool:
        """Return whether a name is seen for the first time, so that it is logged once and not for each task."""
        if name in self._names:
            return False
        if len(self._names) >= MAX_UNKNOWN:
            self._names.clear()
        self._names.add(name)
        return True

    def add(self, held: HeldTask, at: datetime, now: float) -> None:
        """Remember a task that is now in a delay queue.

        Args:
            held: the task.
            at: the time of day.
            now: the same moment on the event loop's clock.
        """
        while len(self._delayed) >= MAX_UNKNOWN:
            del self._delayed[next(iter(self._delayed))]
        delay_s = next_delay_s(held.task.unknown_s)
        detail = f" with these arguments ({held.mismatch})" if held.mismatch else ""
        where = HeldTaskStatus(
            state="waiting",
            name=held.task.name,
            attempt=held.task.attempt,
            since=at,
            mode=held.definition.mode,
            worker=self._worker,
            note=f"it does not recognize this task{detail}; the task will be requeued in {delay_s} s",
        )
        self._delayed[held.task.id] = (now + delay_s, where)

    def delayed_names(self, now: float) -> tuple[str, ...]:
        """Return up to `REPORTED_NAMES` names of the tasks that are still in a delay queue."""
        return tuple(sorted({where.name for until, where in self._delayed.values() if until > now})[:REPORTED_NAMES])

    def where(self, task_id: str, now: float) -> HeldTaskStatus | None:
        """Return the state of a task while it is in the delay queue, otherwise `None`."""
        until, where = self._delayed.get(task_id, (now, None))
        if until <= now:
            self._delayed.pop(task_id, None)
            return None
        return where
