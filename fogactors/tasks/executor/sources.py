"""The queues that an executor consumes from, and its subscriptions to them. This module does no I/O.

A waiting task belongs in the broker, where any worker can take it. AMQP makes that difficult for a worker with several
queues, because prefetch is per consumer and cannot be changed: each queue may deliver enough tasks to fill the whole
worker. The executor therefore tracks each queue's *credit*, the number of additional tasks that the broker may deliver.

* If a task cannot start soon, the executor cancels the queue's consumers and returns the waiting tasks to the broker.
* A queue without credit may hold tasks that the executor cannot see. The executor assumes that it holds one more task
  like the last one, and that presumed task competes with the delivered ones. When it is selected, the executor adds a
  consumer with just enough prefetch for the free capacity, and briefly keeps that capacity for the delivery.

With a single busy queue, each acknowledgment restores one credit, so none of this costs any extra broker traffic.

A feature may move some of a queue's tasks to the store, and deliver them later (see `fogactors.features.limits`). Such
tasks arrive through a second, *stored* source for the same queue, which the executor treats like any other source.

RabbitMQ 4.3 and `fogactors up` put a returned task at the front of its queue. Older versions of RabbitMQ count every
requeue toward the delivery limit, so the executor publishes a copy instead, which goes to the back.
"""

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from fogactors.tasks.define.devices import Needs
from fogactors.tasks.define.tiers import Amount
from fogactors.tasks.run.timeshare import QueueUsage
from fogactors.wire.messages import PRIORITIES, Priority

SUBSCRIBE_S: Final = 0.5
"""The maximum time to reserve capacity for a queue until the broker confirms the queue's new consumer, in seconds."""
FIRST_DELIVERY_S: Final = 0.01
"""How long capacity is reserved for a queue after the broker confirms the queue's new consumer, in seconds."""
REFILL_S: Final = 0.03
"""How long capacity is reserved for a queue's next delivery after one of its tasks has finished, in seconds."""
FIRST_RETRY_S: Final = 0.1
MAX_RETRY_S: Final = 1.6
"""The range of the exponential backoff after a failure to subscribe, in seconds."""
MAX_PREFETCH: Final = 20_000
"""The maximum prefetch of a consumer. AMQP allows at most 65,535."""
MAX_DOUBLINGS: Final = 10
"""The limit for the exponent of the backoff, which would otherwise overflow during a long outage."""
RUN_SMOOTHING: Final = 64
"""The approximate number of recent attempts that `Source.run_s` averages.

A throttled process runs tasks in bursts. An average over a single burst would make it prefetch too many tasks.
"""
ROUNDING_ERROR: Final = 1e-3
"""The reserved capacity that may remain after all of a queue's tasks have released theirs."""


class Grouping(NamedTuple):
    """The identity and the options of the batches that a task can join.

    Attributes:
        key: A value that is equal for the tasks that can share a call and a reservation.
    """

    key: Hashable
    size: int
    within_s: float


@dataclass(slots=True, eq=False)
class QueueConsumer[T]:
    """A consumer and its channel. The channel stays open until all of its deliveries are settled.

    Attributes:
        source: The queue that it consumes from.
        prefetch: The maximum number of unsettled deliveries.
        replaces: The subscriptions to cancel once this one is confirmed.
        unsettled: The number of unsettled deliveries.
        settling: The number of unsettled deliveries whose tasks have finished.
        is_confirmed: Whether the broker has confirmed the consumer.
        is_active: Whether the executor still wants deliveries from it.
        is_cancelled: Whether the broker has confirmed that no more deliveries will arrive.
        is_closed: Whether the channel is closed. The broker redelivers any messages that were unsettled.
        is_lost: Whether the channel failed, as opposed to being closed after its last delivery was settled.
    """

    source: Source[T]
    prefetch: int
    replaces: tuple[QueueConsumer[T], ...] = ()
    unsettled: int = 0
    settling: int = 0
    is_confirmed: bool = False
    is_active: bool = True
    is_cancelled: bool = False
    is_closed: bool = False
    is_lost: bool = False


@dataclass(frozen=True, slots=True)
class Subscribe[T]:
    """An instruction to start a consumer. Report back with `subscribed` or `subscription_lost`."""

    subscription: QueueConsumer[T]


@dataclass(frozen=True, slots=True)
class Unsubscribe[T]:
    """An instruction to cancel a consumer. Report back with `unsubscribed` or `subscription_lost`."""

    subscription: QueueConsumer[T]


@dataclass(frozen=True, slots=True)
class CloseChannel[T]:
    """An instruction to close a consumer's channel."""

    subscription: QueueConsumer[T]


type ConsumerInstruction[T] = Subscribe[T] | Unsubscribe[T] | CloseChannel[T]


@dataclass(slots=True, eq=False)
class Source[T]:
    """One queue, as seen by one executor. Methods that affect consumers return the instructions to carry out.

    Attributes:
        queue: The name of the queue.
        tier: The tier of the queue's tasks.
        priority: The priority of the queue's tasks.
        need: The CPU and memory that the next task is presumed to need, based on the most recent task.
        needs, grouping: The devices that the next task is presumed to need, and its batches.
        precedence: Among queues of the same priority, those with a higher value are served first.
        is_preferred: Whether the broker should prefer this worker to workers that are less suited to the queue.
        is_stored: Whether the tasks come from the store instead of the broker.
        account: The name under which the source's share of the worker's time is recorded.
        level: The index of `priority`, where 0 is the highest priority.
        least: The smallest CPU and memory requirements seen so far.
        waiting: The delivered tasks that are waiting for capacity, in order.
        subscriptions: The subscriptions whose channels are open.
        credit: The number of additional tasks that the broker may deliver.
        settling: The number of credits that will be restored when pending acknowledgments are sent.
        received: The total number of deliveries.
        is_paused: Whether an operator has paused the queue.
        is_quarantined: Whether the queue's tasks keep failing on this worker but succeed on another.
        blocks: The reasons for blocking this queue, excluding those that apply to the whole worker.
        refusal: The reason why the executor accepts no tasks from the queue, or `None` if it accepts them.
        must_subscribe: Whether to subscribe even if the worker is full, as it must after a reconnect.
        is_returning: Whether the waiting tasks will be returned as soon as the consumers are cancelled.
        is_moving: Whether the last task was moved to a stored source, so the next one may need no capacity either.
        expected_until: The time until which a delivery is expected to arrive.
        returned_at: When tasks were last returned, which proves that the queue was not empty.
        started_at: When a task from this queue last started.
        ran_at: When the function of such a task was last called.
        waited_at: When the queue last had more tasks than could start.
        held_cpu, held_mb: The capacity that the queue's tasks have reserved. Updating an `Amount` would be slower.
        starts: The number of tasks started since `rate` was last updated.
        rate: The recent number of task starts per second.
        run_s: The moving average of the duration of an attempt, or `None` if no attempt has finished.
        ran_out: Whether the credit has been used up since `rate` was last updated.
        lookahead: The part of the prefetch that compensates for the round trip to the broker.
        skipped: How many other tasks of the same priority have started while this queue was waiting.
        passed: How many other tasks have started while this queue's next task did not fit.
        failures: The number of consecutive failures to subscribe.
        retry_at: When to subscribe again after a failure.
    """

    queue: str
    tier: str
    priority: Priority
    need: Amount
    precedence: float = 0.0
    is_preferred: bool = True
    is_stored: bool = False
    needs: Needs = ()
    grouping: Grouping | None = None
    account: str = field(init=False)
    level: int = field(init=False)
    least: Amount = field(init=False)
    waiting: deque[T] = field(default_factory=lambda: deque[T]())
    subscriptions: list[QueueConsumer[T]] = field(default_factory=lambda: list[QueueConsumer[T]]())
    credit: int = 0
    settling: int = 0
    received: int = 0
    is_paused: bool = False
    is_quarantined: bool = False
    blocks: list[str] = field(default_factory=list[str])
    refusal: str | None = None
    must_subscribe: bool = True
    is_returning: bool = False
    is_moving: bool = False
    expected_until: float = -math.inf
    returned_at: float = -math.inf
    started_at: float = -math.inf
    ran_at: float = -math.inf
    waited_at: float = -math.inf
    held_cpu: float = 0.0
    held_mb: float = 0.0
    starts: int = 0
    rate: float = 0.0
    run_s: float | None = None
    ran_out: bool = False
    lookahead: int = 0
    skipped: int = 0
    passed: int = 0
    failures: int = 0
    retry_at: float = -math.inf

    def __post_init__(self) -> None:
        self.account = f"{self.queue} (stored)" if self.is_stored else self.queue
        self.level = PRIORITIES.index(self.priority)
        self.least = self.need

    @property
    def batch_size(self) -> int:
        """The number of the queue's tasks that are presumed to share one reservation."""
        return 1 if self.grouping is None else self.grouping.size

    @property
    def active(self) -> tuple[QueueConsumer[T], ...]:
        """The subscriptions from which the executor wants deliveries."""
        return tuple(subscription for subscription in self.subscriptions if subscription.is_active)

    @property
    def is_cancelling(self) -> bool:
        """Whether deliveries may still arrive from a consumer that is being cancelled."""
        return any(not subscription.is_active and not subscription.is_cancelled for subscription in self.subscriptions)

    @property
    def backlog(self) -> int:
        """The number of tasks that are waiting for capacity or being settled, including those of replaced consumers."""
        return len(self.waiting) + sum(subscription.settling for subscription in self.subscriptions)

    def can_subscribe(self, now: float) -> bool:
        return not self.is_returning and now >= self.retry_at

    def usage(self, since: float) -> QueueUsage | None:
        """Return the queue's use of the worker since the given time, or `None` if the queue has been idle."""
        is_waiting = self.waited_at >= since
        is_served = self.ran_at >= since
        has_capacity = self.held_cpu + self.held_mb > ROUNDING_ERROR
        if not (is_waiting or is_served or has_capacity):
            return None
        held = Amount(self.held_cpu, self.held_mb)
        return QueueUsage(self.account, self.level, held, self.need, is_waiting, is_served)

    # -- consumers

    def subscribe(self, prefetch: int, now: float, *, replace: bool = False) -> Subscribe[T]:
        """Add a consumer. With `replace`, the existing consumers are cancelled once the new one is confirmed."""
        replaced = self.active if replace else ()
        subscription = QueueConsumer(self, min(prefetch, MAX_PREFETCH), replaced)
        self.subscriptions.append(subscription)
        self.credit += subscription.prefetch
        self.must_subscribe = False
        if not replace:
            self.expected_until = now + SUBSCRIBE_S
        return Subscribe(subscription)

    def subscribed(self, subscription: QueueConsumer[T], now: float) -> list[ConsumerInstruction[T]]:
        """Record that the broker has confirmed a consumer."""
        subscription.is_confirmed = True
        self.failures = 0
        if subscription.is_closed:
            return [CloseChannel(subscription)]
        if not subscription.is_active:
            return [Unsubscribe(subscription)]
        replaced = subscription.replaces
        subscription.replaces = ()
        if not replaced and self.credit > 0:
            self.expected_until = now + FIRST_DELIVERY_S
        return self.unsubscribe(replaced)

    def unsubscribe(self, subscriptions: tuple[QueueConsumer[T], ...]) -> list[ConsumerInstruction[T]]:
        """Cancel consumers. If the broker has not confirmed a consumer yet, defer its cancellation until then."""
        instructions: list[ConsumerInstruction[T]] = []
        for subscription in subscriptions:
            was_active = self._deactivate(subscription)
            if was_active and subscription.is_confirmed:
                instructions.append(Unsubscribe(subscription))
        return instructions

    def unsubscribed(self, subscription: QueueConsumer[T]) -> list[ConsumerInstruction[T]]:
        """Record that the broker has cancelled a consumer on request."""
        subscription.is_cancelled = True
        return [] if subscription.unsettled else self._close(subscription)

    def lost(self, subscription: QueueConsumer[T], now: float) -> list[ConsumerInstruction[T]]:
        """Record that a consumer could not be started, or that its channel can no longer be used."""
        subscription.is_lost = True
        was_active = self._deactivate(subscription)
        if was_active and not self.active:
            self.must_subscribe = True
            self.expected_until = -math.inf
        if not subscription.is_confirmed and not subscription.is_closed:
            self.retry_at = now + min(FIRST_RETRY_S * 2 ** min(self.failures, MAX_DOUBLINGS), MAX_RETRY_S)
            self.failures += 1
            self.expected_until = -math.inf
        return self._close(subscription)

    def _deactivate(self, subscription: QueueConsumer[T]) -> bool:
        """Stop counting a consumer's credit. Return whether the consumer was active."""
        if not subscription.is_active:
            return False
        subscription.is_active = False
        self.credit -= subscription.prefetch - subscription.unsettled
        self.settling -= subscription.settling
        return True

    def _close(self, subscription: QueueConsumer[T]) -> list[ConsumerInstruction[T]]:
        if subscription.is_closed:
            return []
        subscription.is_closed = True
        self.subscriptions.remove(subscription)
        return [CloseChannel(subscription)] if subscription.is_confirmed else []

    # -- deliveries

    def delivered(self, subscription: QueueConsumer[T]) -> None:
        """Count a delivery."""
        self.received += 1
        subscription.unsettled += 1
        if subscription.is_active:
            self.credit -= 1
            if self.credit <= 0:
                self.ran_out = True
                if self.credit + self.settling <= 0:
                    self.expected_until = -math.inf

    def ran_for(self, seconds: float) -> None:
        """Update `run_s` with the duration of an attempt."""
        if self.run_s is None:
            self.run_s = seconds
        else:
            self.run_s += (seconds - self.run_s) / RUN_SMOOTHING

    def finished(self, subscription: QueueConsumer[T], now: float) -> None:
        """Record that a delivery is about to be settled."""
        subscription.settling += 1
        if subscription.is_active:
            self.settling += 1
            if self.credit <= 0:
                self.expected_until = now + REFILL_S

    def settled(self, subscription: QueueConsumer[T], now: float) -> list[ConsumerInstruction[T]]:
        """Record that a finished delivery has been settled."""
        subscription.settling -= 1
        subscription.unsettled -= 1
        if subscription.is_active:
            if self.credit <= 0:
                self.expected_until = now + REFILL_S
            self.settling -= 1
            self.credit += 1
        elif subscription.is_cancelled and not subscription.unsettled:
            return self._close(subscription)
        return []
