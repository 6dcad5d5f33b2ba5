"""A stream of the embedded broker: an append-only log that consumers do not change."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from fogactors.bus.base import Message, QueueInfo
from fogactors.bus.embedded.channel import MemoryConnection, MemoryConsumer, Settlement, StoredMessage
from fogactors.bus.embedded.queue import Pump
from fogactors.core.timers import Timers
from fogactors.errors import BusError
from fogactors.wire.topology import Policy

if TYPE_CHECKING:
    from fogactors.bus.embedded.log import QueueLog


class MemoryStream:
    """A log of messages by offset, from 0. Settling a message only lets its consumer take another.

    Old messages are removed when something is appended or a consumer is added, not by a timer. RabbitMQ, too, removes
    them only when a segment is full.
    """

    is_stream = True
    counts_returns = True
    exclusive_to: MemoryConnection | None = None
    exclusive_consumer: MemoryConsumer | None = None
    auto_delete = False
    is_transient = False
    is_reading = False
    has_work = False  # reading a log is no work in progress
    next_expiry: float | None = None
    type: Literal["quorum", "stream"] = "stream"
    stalled = 0
    max_length: int | None = None
    drops_oldest = False

    def __init__(self, name: str, policy: Policy, *, pump: Pump, timers: Timers) -> None:
        self.name = name
        self.in_pump = False
        self._policy = policy
        self._pump = pump
        self._timers = timers
        self._log: list[StoredMessage] = []
        self._first = 0
        self._consumers: dict[MemoryConsumer, None] = {}
        self.unsettled = 0
        self.log: QueueLog | None = None

    def offer(self, stored: StoredMessage, *, forced: bool = False) -> bool:
        """Append a message. A stream never refuses one."""
        stored.seq = self._next_offset
        if self._policy.max_age_s is not None:
            now = self._timers.clock()
            stored.expires = now + self._policy.max_age_s
            self._remove_old(now)
        self._log.append(stored)
        if self.log is not None:
            self.log.added(self.name, stored)
        self._pump.wake(self)
        return True

    def restore(self, stored: StoredMessage) -> None:
        """Take a message back that was here when the broker ended."""
        if not self._log:
            self._first = stored.seq
        stored.seq = self._next_offset
        self._log.append(stored)

    def attach(self, subscription: MemoryConsumer, offset: int | Literal["first", "next"] | None = None) -> None:
        """Add a consumer. `None` means `next`, RabbitMQ's default. A removed offset means the first remaining one."""
        if self._policy.max_age_s is not None:
            self._remove_old(self._timers.clock())
        if offset == "first":
            subscription.next_offset = self._first
        elif offset is None or offset == "next":
            subscription.next_offset = self._next_offset
        else:
            subscription.next_offset = offset
        self._consumers[subscription] = None
        self._pump.wake(self)

    def resumed(self, subscription: MemoryConsumer) -> None:
        self._pump.wake(self)

    def detach(self, subscription: MemoryConsumer) -> None:
        self._consumers.pop(subscription, None)

    def settled(self, subscription: MemoryConsumer, stored: StoredMessage, outcome: Settlement) -> None:
        self.unsettled -= 1
        self._pump.wake(self)

    def returned(self, stored: list[StoredMessage]) -> None:
        self.unsettled -= len(stored)

    def serve(self) -> None:
        for subscription in list(self._consumers):
            subscription.next_offset = max(subscription.next_offset, self._first)
            while subscription.has_capacity and subscription.next_offset < self._next_offset:
                stored = self._log[subscription.next_offset - self._first]
                subscription.next_offset += 1
                self.unsettled += 1
                subscription.deliver(subscription.assign(stored))

    def messages(self) -> list[Message]:
        """Return all messages, the oldest first."""
        return [stored.message for stored in self._log]

    def info(self) -> QueueInfo:
        return QueueInfo(self.name, len(self._log), len(self._consumers))

    def purge(self) -> int:
        raise BusError(f"{self.name!r} is a stream, and a stream cannot be purged; it removes messages by age")

    def delete(self, reason: str) -> None:
        consumers, self._consumers = list(self._consumers), {}
        self._log = []
        if self.log is not None:
            self.log.emptied(self.name)
        for each in consumers:
            each.source_deleted(reason)

    @property
    def taken(self) -> int:
        return self._next_offset

    @property
    def _next_offset(self) -> int:
        return self._first + len(self._log)

    def _remove_old(self, now: float) -> None:
        old = 0
        while old < len(self._log) and self._log[old].expires <= now:
            old += 1
        if old:
            if self.log is not None:
                for stored in self._log[:old]:
                    self.log.gone(stored.id)
            del self._log[:old]
            self._first += old
