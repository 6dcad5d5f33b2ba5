"""Check that each delivery is a valid task, and that this worker can run it now."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

from msgspec import Struct

from fogactors.bus.base import Delivery
from fogactors.errors import MessageTooLarge, TaskDefinitionError, TaskExpired, UnknownTask, WireError, WorkerLost
from fogactors.store.clock import SKEW_WARNING_S, Clock, skew_text
from fogactors.tasks.deadletter import DIED, from_delivery, from_task
from fogactors.tasks.events import TaskRejected
from fogactors.tasks.executor.crashes import CRASHES_ALLOWED, is_always_registered
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import Early, FailedPermanently, Mismatch, Outcome, TooLarge
from fogactors.tasks.executor.sources import QueueConsumer
from fogactors.tasks.retry import close_enough
from fogactors.tasks.task import Registry, TaskDecorator, TaskDef
from fogactors.tasks.times import delay_error, longest_s, time_limit_error
from fogactors.tasks.unknown import duration
from fogactors.wire.calls import brief, error_info
from fogactors.wire.codec import decode
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import DeadLetter, Reason, TaskMessage
from fogactors.wire.topology import delayed_s

GROWTH_BYTES: Final = 1024
"""The allowance in bytes for the counters, timestamp and origin that are added to a message when it is republished."""


@TaskDecorator(Registry())(name="unknown")
async def _unknown() -> None: ...


UNKNOWN_TASK: Final = _unknown
"""A placeholder for the definition of a task whose name this executor does not know. It never runs."""


class Rejection(Struct, frozen=True):
    """A delivery that no worker could run, and its dead letter. `task` is `None` if the message is not a task."""

    subscription: QueueConsumer[HeldTask]
    delivery: Delivery
    dead_letter: DeadLetter
    task: TaskMessage | None = None

    def event(self, worker: str) -> TaskRejected:
        dead_letter = self.dead_letter
        source = self.subscription.source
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
    """The part of an executor that turns deliveries into tasks."""

    def __init__(self, executor: ExecutorContext, hooks: Sequence[ExecutorHooks]) -> None:
        self._hooks = hooks
        self._registry = executor.registry
        self._tiers = executor.tiers
        self._capacity = capacity = executor.config.capacity_in(executor.tiers)
        self._shares = {tier.name: capacity.need(tier) for tier in executor.tiers}
        self._config = executor.config
        self._clock = executor.store.clock
        self._longest_s = longest_s(executor.config.consumer_timeout_s)

    def read(self, subscription: QueueConsumer[HeldTask], delivery: Delivery, now: float) -> HeldTask | Rejection:
        """Decode a delivery that arrived at `now`. If it cannot run here and now, the task's `outcome` is set."""
        try:
            task = decode(delivery.body, TaskMessage, delivery.content_type)
        except WireError:
            return Rejection(subscription, delivery, from_delivery(delivery, self._config.now()))
        try:
            self._check(task, delivery)
            return self._hold(task, subscription, delivery, now)
        except Exception as error:  # Even an unexpected error must affect only this delivery.
            info = error_info(error)
            reason = _REASONS.get(type(error), "rejected")
            ran = task.attempt - 1 + task.crashes
            dead_letter = from_task(task, delivery, reason, info, attempts=ran, at=self._config.now())
            return Rejection(subscription, delivery, dead_letter, task)

    def _hold(
        self, task: TaskMessage, subscription: QueueConsumer[HeldTask], delivery: Delivery, now: float
    ) -> HeldTask:
        definition = self._definition(task)
        tier = subscription.source.tier
        is_step = FLOW in task.id
        limit_s = definition.time_limit_of(task) or self._config.time_limit_s
        if definition.binary:  # Schedules and other clients do not set this field.
            task.binary = definition.binary
        outcome: Outcome | None = None
        if definition is UNKNOWN_TASK:
            outcome = Mismatch("")
        elif (detail := time_limit_error(limit_s, self._longest_s)) is not None:
            # With this time limit, the broker would redeliver the task before each run could finish.
            raise TaskDefinitionError(detail)
        elif not is_step and (detail := definition.mismatch(task.args)):  # A step's input is fetched later.
            outcome = Mismatch(detail)
        is_process = definition.mode == "process"
        if task.cpu is None and task.memory_mb is None and not is_process:
            amount = self._shares[tier]
        else:
            capacity = self._capacity
            amount = capacity.need(self._tiers.get(tier), task.cpu, task.memory_mb, is_process=is_process)
            if self._config.runs_everything and not capacity.size.fits(amount):
                amount = capacity.size
            elif not capacity.size.fits(amount):
                outcome = TooLarge(f"the task needs {amount}, but this worker has only {capacity.size}")
        if task.not_before is not None or task.wait_s:
            outcome = self._check_start_time(task, delivery) or outcome
        hooks = ()
        needs_preparation = delivery.redelivered or is_always_registered(task)
        for each in self._hooks:
            if each.applies_to(task, definition):
                hooks = (*hooks, each)
                needs_preparation = needs_preparation or each.prepares
        return HeldTask(
            (task.id, task.generation, task.attempt, task.submission or task.not_before),
            subscription,
            amount,
            needs_preparation,
            outcome=outcome,
            task=task,
            definition=definition,
            hooks=hooks,
            delivery=delivery,
            since=now,
            limit_s=limit_s,
        )

    def _definition(self, task: TaskMessage) -> TaskDef[..., Any]:
        try:
            return self._registry.get(task.name)
        except UnknownTask as error:
            if task.unknown_s < self._config.unknown_for_s:
                return UNKNOWN_TASK
            if task.unknown_s:
                raise UnknownTask(
                    f"no executor recognized this task within {duration(task.unknown_s)}; {error}"
                ) from None
            raise

    def _check_start_time(self, task: TaskMessage, delivery: Delivery) -> Early | FailedPermanently | None:
        rest_s = early_by(task, delivery, self._config.now(), self._clock)
        # Validate the delay only when using the store's clock, because a wrong local clock would reject every task.
        if self._clock.is_shared and (problem := delay_error(rest_s)) is not None:
            return FailedPermanently("rejected", error_info(TaskDefinitionError(problem)))
        return Early(rest_s) if rest_s > 0 else None

    def _check(self, task: TaskMessage, delivery: Delivery) -> None:
        size = len(delivery.body)
        limit = self._config.max_body_bytes
        if size > limit + GROWTH_BYTES:
            # Other clients may publish larger messages. Such a task could run, but could not be retried or
            # dead-lettered.
            text = f"the body is {size} bytes (limit {limit}, [bus] max_body_bytes); submit a reference"
            raise MessageTooLarge(text)
        if task.crashes > CRASHES_ALLOWED:
            # Republishing resets the broker's delivery count, so the message carries the earlier crashes.
            raise WorkerLost(DIED)


_REASONS: Final[dict[type[Exception], Reason]] = {UnknownTask: "unknown_task", WorkerLost: "worker_lost"}


def now_of(task: TaskMessage, now: datetime, clock: Clock) -> datetime:
    """Return the time with which to compare a task's times. It differs from `now` if the store's clock was stepped."""
    return clock.now_for(task.clock_offset, now, task.created if task.attempt == 1 else None)


def early_by(task: TaskMessage, delivery: Delivery, now: datetime, clock: Clock) -> float:
    """Return a task's remaining delay in seconds, or 0 if it may start now.

    The local clock may be wrong, so the delay is measured on the store's clock. If that clock has not been read yet,
    or has changed since it was last read, the elapsed time is taken from the delay queue that the task has just left.
    """
    if task.not_before is not None and clock.is_shared and (not task.wait_s or clock.knows(task.clock_offset)):
        rest_s = (task.not_before - now_of(task, now, clock)).total_seconds() + clock.error_s
    elif task.not_before is not None and task.wait_s is None:
        # Only the local clock is available, but the task was certainly created in the past.
        rest_s = (task.not_before - max(now, task.created)).total_seconds()
    elif task.wait_s:
        death = delivery.death
        rest_s = task.wait_s - (delayed_s(death.queue) if death is not None else 0)
    else:
        return 0.0
    return 0.0 if close_enough(rest_s) else rest_s


def expired_outcome(task: TaskMessage, now: datetime, clock: Clock) -> FailedPermanently | None:
    """Return the outcome of a task whose deadline passed before its first start, otherwise `None`.

    The result is only a guess until the store's clock has been read, because the local clock may be wrong.
    """
    if task.deadline is None or task.attempt > 1:
        return None
    now = now_of(task, now, clock)
    if (now - task.deadline).total_seconds() <= clock.error_s:
        return None
    text = f"the task's deadline was {task.deadline.isoformat()}, but it had not started by {now.isoformat()}"
    if abs(clock.skew_s) >= SKEW_WARNING_S:
        text = f"{text} on the store's clock; {skew_text(clock.skew_s)}"
    return FailedPermanently("expired", error_info(TaskExpired(text)))


def waited_s(task: TaskMessage, now: datetime) -> float:
    """Return the number of seconds since a task was created or, if it was delayed, since it became due."""
    ready = task.created if task.not_before is None else max(task.created, task.not_before)
    return (now - ready).total_seconds() if now > ready else 0.0
