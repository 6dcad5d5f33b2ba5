"""Check that each delivery is a valid task, and that this worker can run it now."""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

from msgspec import Struct

from fogactors.bus.base import UNCOUNTED_REQUEUE, Delivery
from fogactors.errors import MessageTooLarge, TaskDefinitionError, TaskExpired, UnknownTask, WireError, WorkerLost
from fogactors.store.clock import SKEW_WARNING_S, Clock, skew_text
from fogactors.tasks.deadletter import DIED, from_delivery, from_task
from fogactors.tasks.define.decorator import TaskDecorator
from fogactors.tasks.define.devices import needs_text
from fogactors.tasks.define.placement import place
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.retry import MIN_STEP_S
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.define.tiers import Amount
from fogactors.tasks.define.times import delay_error, longest_s, time_limit_error
from fogactors.tasks.events import TaskRejected
from fogactors.tasks.executor.crashes import CRASHES_ALLOWED, is_always_registered
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import Early, FailedPermanently, Mismatch, Moved, Outcome, TooLarge
from fogactors.tasks.executor.rerouting import Rerouter
from fogactors.tasks.executor.sources import Grouping, QueueConsumer
from fogactors.util.units import span
from fogactors.wire.codec import decode
from fogactors.wire.exceptions import brief, error_info
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import DeadLetter, Priority, Reason, TaskMessage
from fogactors.wire.topology import delayed_s

GROWTH_BYTES: Final = 1024
"""The allowance in bytes for the counters, timestamp and origin that are added to a message when it is republished."""
PIN_AFTER: Final = 2
"""The number of republishes after which a full worker keeps a task instead of returning it to the broker.

This applies only before RabbitMQ 4.3, and only to tasks that declare `cpu` or `memory_mb`.
"""
HIGH_PIN_AFTER: Final = 20
"""The limit that replaces `PIN_AFTER` for high-priority tasks, which full workers requeue within milliseconds."""

_REASONS: Final[dict[type[Exception], Reason]] = {UnknownTask: "unknown_task", WorkerLost: "worker_lost"}


@TaskDecorator(Registry())(name="unknown")
async def _unknown() -> None: ...


UNKNOWN_TASK: Final = _unknown
"""A placeholder for the definition of a task whose name this executor does not know. It never runs."""

CHECKED_BYTES: Final = 1 << 16
"""The size above which arguments are checked only when the attempt decodes them, so that they are decoded once."""


class Rejection(Struct, frozen=True):
    """A delivery that no worker could run, and its dead letter. `task` is `None` if the message is not a task."""

    subscription: QueueConsumer[HeldTask]
    delivery: Delivery
    dead_letter: DeadLetter
    task: TaskMessage | None = None

    def event(self, worker: str, service: str) -> TaskRejected:
        dead_letter = self.dead_letter
        source = self.subscription.source
        return TaskRejected(
            at=dead_letter.last,
            worker=worker,
            task_id=dead_letter.task_id or "",
            name=dead_letter.name or "",
            service=service or None,
            queue_tier=source.tier,
            priority=source.priority,
            attempt=dead_letter.attempts,
            reason=dead_letter.reason,
            error=brief(dead_letter.error),
        )


class Admission:
    """The part of an executor that turns deliveries into tasks."""

    def __init__(self, executor: ExecutorContext, hooks: Sequence[ExecutorHooks], routes: TaskRoutes) -> None:
        self._rerouter = Rerouter(executor.tiers, routes)
        self._hooks = hooks
        self._registry = executor.registry
        self._tiers = executor.tiers
        self._config = executor.config
        self._bus = executor.bus
        self._capacity = executor.config.capacity_in(executor.tiers)
        self._default_amounts = {tier.name: self._capacity.need(tier) for tier in executor.tiers}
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
            runs = task.attempt - 1 + task.crashes
            dead_letter = from_task(task, delivery, reason, info, attempts=runs, at=self._config.now())
            return Rejection(subscription, delivery, dead_letter, task)

    def _hold(
        self, task: TaskMessage, subscription: QueueConsumer[HeldTask], delivery: Delivery, now: float
    ) -> HeldTask:
        definition = self._definition(task)
        tier = subscription.source.tier
        rerouted = self._rerouter.apply(task, definition.settings, subscription.source, delivery)
        if task.site and definition is not UNKNOWN_TASK:
            limit_to_definition(task, definition, self._config.time_limit_s)
            tier = self._defined_tier(definition, tier)
        limit_s = definition.time_limit_of(task) or self._config.time_limit_s
        if definition.binary:  # Schedules and other clients do not set this field.
            task.binary = definition.binary

        # If there are several reasons not to run the task, the last one takes precedence.
        outcome: Outcome | None = self._check_definition(task, definition, limit_s)
        amount = self._amount(task, definition, tier)
        if _has_custom_size(task, definition) and not self._capacity.size.fits(amount):
            outcome = TooLarge(f"the task needs {amount}, but this worker has only {self._capacity.size}")
        needs = definition.settings.needs
        if needs and not self._config.devices.slots(needs):
            outcome = TooLarge(f"the task needs {needs_text(needs)}, which this worker does not provide")
        if rerouted is not None and not self._config.runs_everything:
            outcome = rerouted
        grouping = None
        if definition.batching is not None:
            grouping = Grouping((definition.name, amount, limit_s, task.site), *definition.batching)
        is_stored = subscription.source.is_stored
        rest_s = 0.0
        if (task.not_before is not None or task.wait_s) and not is_stored:  # A task is moved only once it is due.
            rest_s = early_by(task, delivery, self._config.now(), self._clock)
            outcome = self._check_delay(rest_s) or outcome

        task_hooks = [hooks for hooks in self._hooks if hooks.applies_to(task, definition)]
        needs_hooks = any(hooks.prepares for hooks in task_hooks)
        if needs_hooks and outcome is None and not is_stored and any(hooks.moves for hooks in task_hooks):
            outcome = Moved()
        return HeldTask(
            key=(task.id, task.generation, task.attempt, task.submission or task.not_before),
            subscription=subscription,
            amount=amount,
            needs=needs,
            grouping=grouping,
            needs_preparation=delivery.redelivered or is_always_registered(task) or needs_hooks,
            is_pinned=self._should_pin(task, subscription.source.priority),
            outcome=outcome,
            task=task,
            definition=definition,
            hooks=task_hooks,
            delivery=delivery,
            since=now,
            due=now + rest_s,
            limit_s=limit_s,
        )

    def _check_definition(self, task: TaskMessage, definition: TaskDef[..., Any], limit_s: float) -> Mismatch | None:
        """Return `Mismatch` if a task does not match this worker's code. Raises `TaskDefinitionError`."""
        if definition is UNKNOWN_TASK:
            return Mismatch("")
        if problem := time_limit_error(limit_s, self._longest_s):
            # With this time limit, the broker would redeliver the task before each run could finish.
            raise TaskDefinitionError(problem)
        if FLOW in task.id:  # A step's input is fetched later.
            return None
        if len(task.args) > CHECKED_BYTES:
            return None
        reason = definition.mismatch(task.args)
        return Mismatch(reason) if reason else None

    def _amount(self, task: TaskMessage, definition: TaskDef[..., Any], tier: str) -> Amount:
        """Return the capacity to reserve for a task."""
        if not _has_custom_size(task, definition):
            return self._default_amounts[tier]
        is_process = definition.mode == "process"
        amount = self._capacity.need(self._tiers.get(tier), task.cpu, task.memory_mb, is_process=is_process)
        if self._config.runs_everything and not self._capacity.size.fits(amount):
            return self._capacity.size
        return amount

    def _defined_tier(self, definition: TaskDef[..., Any], tier: str) -> str:
        """Return the tier of a task's queue, or the tier in the task's definition if that tier is smaller."""
        options = definition.settings
        defined = place(self._tiers, options.tier, options.cpu, options.memory_mb, is_service=True)
        return next((name for name in self._tiers.names if name in (tier, defined)), tier)

    def _should_pin(self, task: TaskMessage, priority: Priority) -> bool:
        # Before RabbitMQ 4.3, a returned task goes to the back of its queue, so a large task could starve.
        if task.cpu is None and task.memory_mb is None:
            return False
        pin_after = HIGH_PIN_AFTER if priority == "high" else PIN_AFTER
        return task.hops >= pin_after and self._bus.version < UNCOUNTED_REQUEUE

    def _definition(self, task: TaskMessage) -> TaskDef[..., Any]:
        try:
            return self._registry.get(task.name)
        except UnknownTask as error:
            if task.unknown_s < self._config.unknown_for_s:
                return UNKNOWN_TASK
            if task.unknown_s:
                raise UnknownTask(f"no executor recognized this task within {span(task.unknown_s)}; {error}") from None
            raise

    def _check_delay(self, rest_s: float) -> Early | FailedPermanently | None:
        # Validate the delay only when using the store's clock, because a wrong local clock would reject every task.
        problem = delay_error(rest_s)
        if problem is not None and self._clock.is_shared:
            return FailedPermanently("rejected", error_info(TaskDefinitionError(problem)))
        return Early(rest_s) if rest_s >= MIN_STEP_S else None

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


def limit_to_definition(task: TaskMessage, definition: TaskDef[..., Any], default_limit_s: float) -> None:
    """Cap the CPU, the memory and the time limit of a task from an edge site, which is untrusted."""
    options = definition.settings
    task.cpu = _at_most(task.cpu, options.cpu)
    task.memory_mb = _at_most(task.memory_mb, options.memory_mb)
    if task.time_limit:
        task.time_limit = min(task.time_limit, options.time_limit or default_limit_s)


def _at_most[N: (int, float)](requested: N | None, defined: N | None) -> N | None:
    if defined is not None and requested is not None and 0 < requested < defined:
        return requested
    return defined


def _has_custom_size(task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
    """Return whether a task may need something other than the default share of its tier."""
    return task.cpu is not None or task.memory_mb is not None or definition.mode == "process"


def now_of(task: TaskMessage, now: datetime, clock: Clock) -> datetime:
    """Return the time with which to compare a task's times. It differs from `now` if the store's clock was stepped."""
    created = task.created if task.attempt == 1 else None
    return clock.now_for(task.clock_offset, now, created)


def early_by(task: TaskMessage, delivery: Delivery, now: datetime, clock: Clock) -> float:
    """Return a task's remaining delay in seconds, or 0 if it may start now.

    The local clock may be wrong, so the delay is measured on the store's clock. If that clock has not been read yet,
    or has changed since it was last read, the elapsed time is taken from the delay queue that the task has just left.
    """
    if task.not_before is not None and clock.is_shared and (not task.wait_s or clock.knows(task.clock_offset)):
        rest_s = (task.not_before - now_of(task, now, clock)).total_seconds() + clock.exact_error_s
    elif task.not_before is not None and task.wait_s is None:
        # Only the local clock is available, but the task was certainly created in the past.
        rest_s = (task.not_before - max(now, task.created)).total_seconds()
    elif task.wait_s:
        rest_s = task.wait_s
        if death := delivery.death:
            rest_s -= delayed_s(death.queue)
    else:
        return 0.0
    return max(0.0, rest_s)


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
    ready = max(task.created, task.not_before or task.created)
    return max(0.0, (now - ready).total_seconds())
