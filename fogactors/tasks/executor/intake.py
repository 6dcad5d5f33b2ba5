"""The consumers of an executor: on the queues of its own tier always, on those of smaller tiers while it helps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import anyio
from anyio.abc import TaskGroup
from msgspec import Struct

from fogactors.bus.base import Bus, Consumer, Delivery
from fogactors.errors import BusError, QueueMissing
from fogactors.tasks.executor.policy import Source
from fogactors.tasks.routes import TaskRoutes
from fogactors.tasks.tiers import Tiers

OWN_PRIORITY: Final = 10
HELP_PRIORITY: Final = 0
"""Consumer priorities: the broker serves a tier's own executors before the helpers."""

REFILL_S: Final = 0.03
"""How long the broker takes at most to deliver the next task after an ack."""

RESUBSCRIBE_S: Final = 0.1
"""The wait before the second try to subscribe. It doubles with each further one, up to 1.6 s."""


@dataclass(slots=True, eq=False)
class QueueSubscription:
    """One consumer and its deliveries.

    Attributes:
        source: the tier and priority of its queue.
        queue: the name of its queue.
        helps: whether the queue belongs to a smaller tier.
        prefetch: how many unsettled deliveries the broker sends at most.
        consumer: `None` until the broker has confirmed it.
        cancelled: whether it was told to stop.
        finished: whether the broker has confirmed that nothing more comes. The channel stays open until all deliveries
            are settled, because a delivery can be settled only on its own channel.
        replaced: whether another subscription takes its place.
        unsettled: the number of unsettled deliveries.
        received: the number of all deliveries.
        suspended: how many of its tasks wait for other tasks.
        limited: how many of its tasks wait for a permit.
    """

    source: Source
    queue: str
    helps: bool
    prefetch: int
    consumer: Consumer | None = None
    cancelled: bool = False
    finished: bool = False
    replaced: bool = False
    unsettled: int = 0
    received: int = 0
    suspended: int = 0
    limited: int = 0


class SubscriptionLost(Struct, frozen=True):
    """The message for a consumer that the broker has cancelled."""

    subscription: QueueSubscription
    reason: str


class SubscribeFailed(Struct, frozen=True):
    """The message for a queue of the own tier that is unavailable. The intake keeps trying."""

    source: Source
    error: BusError


class Intake:
    """The subscriptions of one executor.

    Args:
        bus: the connection.
        tiers: all tiers.
        own: the executor's tier.
        prefetch: unsettled deliveries from each queue of the own tier.
        deliver: gets each delivery. Called by the bus, so it must not block.
        post: gets the messages above.
        wanted: returns whether the executor accepts tasks.
        routes: the queues; by default those of the tiers.
        clock: the event loop's clock.

    Attributes:
        generation: how often the own queues were opened. A loop that still tries to subscribe for an earlier generation
            must not subscribe a second time.
        paused: the queues to which it does not subscribe.
    """

    def __init__(
        self,
        bus: Bus,
        tiers: Tiers,
        own: str,
        *,
        prefetch: int,
        deliver: Callable[[QueueSubscription, Delivery], None],
        post: Callable[[SubscriptionLost | SubscribeFailed], None],
        wanted: Callable[[], bool] = lambda: True,
        routes: TaskRoutes | None = None,
        clock: Callable[[], float] = anyio.current_time,
    ) -> None:
        self._bus = bus
        self._prefetch = prefetch
        self._helping_prefetch = 1
        self._deliver = deliver
        self._post = post
        self._wanted = wanted
        self.generation = 0
        self.paused: frozenset[str] = frozenset()
        self._open: list[QueueSubscription] = []
        routes = routes or TaskRoutes(tiers.names)
        self._topology = routes.topology
        self._declaring = anyio.Lock()
        self._is_declared = False
        self._expected_until: dict[Source, float] = {}
        self._clock = clock
        self.own = [Source(own, priority) for priority in routes.priorities]
        self._helped = [
            Source(tier.name, priority) for tier in tiers.smaller_than(own) for priority in routes.priorities
        ]
        self._queues = {source: routes.of(source.priority, source.tier).queue for source in (*self.own, *self._helped)}

    @property
    def helping(self) -> bool:
        """Return whether it consumes from smaller tiers."""
        return any(each.helps and not each.cancelled for each in self._open)

    @property
    def active(self) -> list[QueueSubscription]:
        """The subscriptions that should get deliveries."""
        return [each for each in self._open if each.consumer is not None and not each.cancelled]

    @property
    def unsettled(self) -> int:
        """The number of unsettled deliveries of all subscriptions."""
        return sum(each.unsettled for each in self._open)

    @property
    def can_help(self) -> bool:
        """Return whether there are smaller tiers."""
        return bool(self._helped)

    async def open(self, source: Source) -> None:
        """Subscribe to a queue of the own tier. Raises `BusError`."""
        if self._topology is not None:
            async with self._declaring:  # once for all queues, because each declaration is a round trip
                if not self._is_declared:
                    await self._bus.declare(self._topology)
                    self._is_declared = True
            if self._has(source):  # another loop has subscribed meanwhile
                return
        try:
            await self._subscribe(source, helps=False)
        except QueueMissing:
            self._is_declared = False  # the queue was deleted
            raise

    def open_own(self, tasks: TaskGroup) -> None:
        """Subscribe to the queues of the own tier, in the background."""
        # Each queue in a task of its own: after a start of the broker they become available one after the other.
        self.generation += 1
        for source in self.own:
            tasks.start_soon(self.open_with_retry, source)

    async def open_with_retry(self, source: Source) -> None:
        """Subscribe to a queue of the own tier, and repeat it until it works or is no longer wanted.

        The first failure is reported as `SubscribeFailed`. A queue may be unavailable while its leader is elected. That
        must not end the executor, because every running task would then have a failed delivery.
        """
        reported, delay_s, generation = False, RESUBSCRIBE_S, self.generation
        while self._wanted() and self.generation == generation and not self._has(source):
            try:
                return await self.open(source)
            except BusError as error:
                if not reported and self._wanted():
                    reported = True
                    self._post(SubscribeFailed(source, error))
            await anyio.sleep(delay_s)
            delay_s = min(2 * delay_s, 16 * RESUBSCRIBE_S)
        return None

    async def open_helping(self) -> None:
        """Subscribe to the queues of smaller tiers. Raises `BusError`."""
        for source in self._helped:
            if self._wanted() and not self._has(source):
                await self._subscribe(source, helps=True)

    async def cancel_paused(self) -> None:
        """Stop consuming from the paused queues."""
        await self._cancel([each for each in self._open if each.queue in self.paused])

    async def cancel_helping(self) -> None:
        """Stop consuming from smaller tiers."""
        await self._cancel([each for each in self._open if each.helps])

    async def cancel_all(self) -> None:
        """Stop all consumers. Earlier deliveries can still be settled."""
        await self._cancel(list(self._open))

    async def drop(self, lost: QueueSubscription) -> bool:
        """Close the channel of a consumer that the broker has cancelled. Return whether to subscribe again."""
        if lost not in self._open:
            return False
        await self.close_channel(lost)
        return not lost.cancelled and not lost.replaced

    def resize(self, own: int, helping: int) -> list[QueueSubscription]:
        """Set the prefetch of the own queues, and of those of smaller tiers.

        Return the subscriptions to replace for it: a consumer keeps the one that it began with. A small difference is
        not worth it.
        """
        self._prefetch, self._helping_prefetch = own, helping

        def differs(each: QueueSubscription) -> bool:
            return not each.prefetch / 2 < self._prefetch_for(each.source, helps=each.helps) < each.prefetch * 2

        return [each for each in self.active if not each.replaced and differs(each)]

    def is_crowded(self, subscription: QueueSubscription) -> bool:
        """Return whether tasks that wait for a permit use prefetch that other tasks need."""
        needed = max(self._helping_prefetch if subscription.helps else self._prefetch, subscription.suspended + 1)
        return not subscription.replaced and subscription.prefetch - subscription.limited < needed

    def _prefetch_for(self, source: Source, *, helps: bool) -> int:
        # Room for as many again as wait for a permit, so that a growing number needs few new consumers.
        limited = sum(each.limited for each in self._open if each.source == source)
        return (self._helping_prefetch if helps else self._prefetch) + limited

    async def replace(self, stalled: QueueSubscription) -> None:
        """Subscribe again and cancel the old consumer.

        The old channel stays open until its deliveries are settled. If it were closed, the broker would deliver all of
        them again. If the queue is unavailable, the old consumer stays, and the watchdog tries again later.
        """
        if stalled not in self._open or stalled.cancelled or stalled.replaced:
            return
        stalled.replaced = True  # before the first await, so that it is not replaced twice
        try:
            await self._subscribe(stalled.source, helps=stalled.helps)
        except BusError:
            stalled.replaced = False
            if stalled not in self._open and not stalled.helps:  # the broker has cancelled it meanwhile
                await self.open_with_retry(stalled.source)
            return
        await self._cancel([stalled])

    def finished(self, subscription: QueueSubscription) -> None:
        """Take note that a task has ended, so that its delivery will soon be settled.

        If the broker has sent as many as it may, the next one is probably on its way then. Until it is here, no free
        place should go to a queue of lower priority.
        """
        if subscription.unsettled >= subscription.prefetch and not subscription.cancelled:
            self._expected_until[subscription.source] = self._clock() + REFILL_S

    def settled(self, subscription: QueueSubscription) -> bool:
        """Count a delivery as settled. Return whether it was the last of an ended consumer, whose channel can be
        closed."""
        self.finished(subscription)
        subscription.unsettled -= 1
        return subscription.finished and subscription.unsettled <= 0

    def expected_s(self, source: Source) -> float:
        """Return for how many seconds a delivery from this source is still expected; 0: none is."""
        until = self._expected_until.get(source)
        return 0.0 if until is None else max(0.0, until - self._clock())

    async def close(self) -> None:
        """Close every channel. The broker delivers unsettled tasks again."""
        for each in list(self._open):
            await self.close_channel(each)

    async def _subscribe(self, source: Source, *, helps: bool) -> None:
        if self._queues[source] in self.paused:
            return
        prefetch = self._prefetch_for(source, helps=helps)
        subscription = QueueSubscription(source, self._queues[source], helps, prefetch)

        def on_delivery(delivery: Delivery) -> None:
            subscription.unsettled += 1
            subscription.received += 1
            self._expected_until.pop(subscription.source, None)
            self._deliver(subscription, delivery)

        self._open.append(subscription)
        try:
            subscription.consumer = await self._bus.consume(
                subscription.queue,
                on_delivery,
                prefetch=subscription.prefetch,
                priority=HELP_PRIORITY if helps else OWN_PRIORITY,
                on_lost=lambda reason: self._post(SubscriptionLost(subscription, reason)),
            )
        except BusError:
            self._open.remove(subscription)
            raise
        if subscription.cancelled:  # during the round trip
            await self._deactivate(subscription, subscription.consumer)

    def _has(self, source: Source) -> bool:
        mine = (each for each in self._open if each.source == source)
        return any(not each.cancelled and not each.replaced for each in mine)

    async def _cancel(self, subscriptions: list[QueueSubscription]) -> None:
        going = [each for each in subscriptions if not each.cancelled]
        for each in going:  # before the first await, so that `_has` does not count them any more
            each.cancelled = True
        for each in going:
            if each.consumer is not None:
                await self._deactivate(each, each.consumer)

    async def _deactivate(self, subscription: QueueSubscription, consumer: Consumer) -> None:
        with suppress(BusError):  # the connection is gone, and the consumer with it
            await consumer.cancel()
        subscription.finished = True
        if subscription.unsettled <= 0:
            await self.close_channel(subscription)

    async def close_channel(self, subscription: QueueSubscription) -> None:
        """Close the channel of a consumer. The broker delivers its unsettled tasks again. Idempotent."""
        if subscription in self._open:
            self._open.remove(subscription)
            if subscription.consumer is not None:
                with suppress(BusError):
                    await subscription.consumer.close()
