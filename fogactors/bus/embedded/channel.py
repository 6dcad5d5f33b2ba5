"""The connections of the embedded broker, with their subscriptions and deliveries."""

from __future__ import annotations

from enum import Enum
from math import inf
from typing import TYPE_CHECKING, Any

import anyio

from fogactors.bus.base import BusStats, Death, DeliveryHandler, LostHandler, Message
from fogactors.wire.topology import is_delay_queue

if TYPE_CHECKING:
    from fogactors.bus.embedded.queue import MessageSource


class Settlement(Enum):
    """How a delivery is settled."""

    ACK = "ack"
    REJECT = "reject"
    REQUEUE = "requeue"


class WireMessage(Message, frozen=True):
    """A message of another process. `header`: its content header in AMQP, with all properties as they came."""

    header: bytes = b""

    @property
    def properties(self) -> dict[str, Any]:
        # Imported here, because a program without other clients needs no AMQP.
        from fogactors.bus.amqp.frames import read_properties

        return read_properties(self.header) if self.header else {}


class StoredMessage:
    """A message in a queue or stream.

    `id` is its number in the journal, `seq` its number of arrival there (a stream's offset). `returns` counts how often
    it came back unprocessed, and `deaths` is its dead-letter history, the latest first.
    """

    def __init__(
        self, message: Message, message_id: str, exchange: str, key: str, deaths: tuple[Death, ...] = ()
    ) -> None:
        self.message = message
        self.message_id = message_id
        self.exchange = exchange
        self.key = key
        self.deaths = deaths
        self.id = 0
        self.seq = 0
        self.expires = inf
        self.returns = 0


class MemoryDelivery:
    """Implements `fogactors.bus.base.Delivery`. Fields are copied, because a plain attribute is the fastest."""

    def __init__(self, subscription: MemoryConsumer, tag: int, stored: StoredMessage) -> None:
        message, source = stored.message, subscription.source
        self.subscription = subscription
        self.stored = stored
        self._tag = tag
        self.body: bytes = message.body
        self.queue: str = source.name
        self.exchange: str = stored.exchange
        self.routing_key: str = stored.key
        self.type: str = message.type
        self.message_id: str = stored.message_id
        self.content_type: str = message.content_type
        self.correlation_id: str | None = message.correlation_id
        self.reply_to: str | None = message.reply_to
        self.priority: int | None = message.priority
        self.redelivered: bool = stored.returns > 0
        self.delivery_count: int | None = None if source.is_transient and stored.returns else stored.returns
        self.death: Death | None = None
        if stored.deaths:
            self.death = next((each for each in stored.deaths if not is_delay_queue(each.queue)), None)
        self.offset: int | None = stored.seq if source.is_stream else None

    def __repr__(self) -> str:
        # Without the body, because payloads are never logged.
        return f"<delivery {self.message_id} of {self.queue}, {len(self.body)} bytes>"

    def settle(self, outcome: Settlement) -> None:
        self.subscription.settle(self._tag, outcome)

    async def ack(self) -> None:
        self.settle(Settlement.ACK)

    async def reject(self) -> None:
        self.settle(Settlement.REJECT)

    async def requeue(self) -> None:
        self.settle(Settlement.REQUEUE)


class MemoryConsumer:
    """A consumer with a channel of its own. Implements `fogactors.bus.base.Consumer`.

    `in_ring` is true while it waits in its queue's ring of consumers; `next_offset` is its position in a stream.
    `is_consumer` is false for one that takes a single message (`basic.get`).
    """

    def __init__(
        self,
        connection: MemoryConnection,
        source: MessageSource,
        on_delivery: DeliveryHandler,
        *,
        prefetch: int,
        priority: int,
        on_lost: LostHandler | None = None,
        is_consumer: bool = True,
    ) -> None:
        self.connection = connection
        self.is_consumer = is_consumer
        self.source = source
        self.prefetch = prefetch
        self.priority = priority
        self.active = True
        self.in_ring = False
        self.next_offset = 0
        self.deliver = on_delivery
        self._on_lost = on_lost
        self._unsettled: dict[int, StoredMessage] = {}
        self._tag = 0
        connection.subscriptions[self] = None

    @property
    def has_capacity(self) -> bool:
        is_paused = self.connection.is_paused and self.is_consumer
        return self.active and not is_paused and len(self._unsettled) < self.prefetch

    @property
    def has_unsettled(self) -> bool:
        return bool(self._unsettled)

    def assign(self, stored: StoredMessage) -> MemoryDelivery:
        """Count a message against the prefetch. The queue calls `deliver` once its own state is consistent."""
        self._tag += 1
        self._unsettled[self._tag] = stored
        self.connection.stats.delivered += 1
        return MemoryDelivery(self, self._tag, stored)

    def settle(self, tag: int, outcome: Settlement) -> None:
        stored = self._unsettled.pop(tag, None)
        if stored is None:
            self.connection.stats.stale_settles += 1
            return
        self.connection.stats.settled += 1
        self.source.settled(self, stored, outcome)

    async def cancel(self) -> None:
        self.stop()

    async def close(self) -> None:
        self.terminate()

    def terminate(self) -> None:
        """Take no more deliveries, and return unsettled messages to the queue."""
        self.stop()
        self.connection.subscriptions.pop(self, None)
        self.return_unsettled()

    def stop(self) -> bool:
        """Take no more deliveries. Return false if it had stopped before."""
        was, self.active = self.active, False
        if was:
            self.source.detach(self)
        return was

    def return_unsettled(self) -> None:
        """Return unsettled messages to the queue, in the order of their delivery."""
        stored, self._unsettled = list(self._unsettled.values()), {}
        if stored:
            self.source.returned(stored)

    def notify_lost(self, reason: str) -> None:
        if self._on_lost is not None:
            self._on_lost(reason)

    def source_deleted(self, reason: str) -> None:
        """End the consumer of a deleted queue. Its unsettled messages are lost."""
        was, self.active = self.active, False
        self._unsettled = {}
        self.connection.subscriptions.pop(self, None)
        if was:
            self.notify_lost(reason)


class MemoryConnection:
    """The connection of one client. When it ends, its unsettled messages return to their queues.

    `reason` is why it ended, `None` while it is open; `lost` is true if the client did not close it. While it
    `is_paused` none of its consumers gets a delivery.
    """

    def __init__(self, name: str, stats: BusStats) -> None:
        self.name = name
        self.stats = stats
        self.subscriptions: dict[MemoryConsumer, None] = {}
        self.reason: str | None = None
        self.lost = False
        self.is_paused = False
        self.terminated = anyio.Event()

    def resume(self) -> None:
        """End a pause."""
        self.is_paused = False
        for each in tuple(self.subscriptions):
            each.source.resumed(each)

    def terminate(self, reason: str, *, by_client: bool) -> None:
        """End it. All its consumers stop before the first message returns, so that none of them gets it again."""
        self.reason = reason
        self.lost = not by_client
        subscriptions, self.subscriptions = list(self.subscriptions), {}
        stopped = [each for each in subscriptions if each.stop()]
        for each in subscriptions:
            each.return_unsettled()
        self.terminated.set()
        if not by_client:
            for each in stopped:
                each.notify_lost(reason)
