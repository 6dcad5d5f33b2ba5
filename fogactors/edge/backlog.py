"""The messages at an edge site that are waiting to be forwarded to the center.

The backlog is not a separate data structure. It consists of the ordinary task queues of the services that do not run at
the site, and one queue for the selected events. Clients therefore publish as usual, and commands such as `fogactors
queues` and `fogactors dlq replay` need no special cases.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache, partial
from typing import Final

import msgspec

from fogactors.bus.base import Message
from fogactors.bus.embedded import MemoryBroker
from fogactors.bus.embedded.queue import MemoryQueue
from fogactors.bus.embedded.shovel import Batch, Shovel
from fogactors.config.tables import UplinkSettings
from fogactors.journal import Journal
from fogactors.wire.codec import decode
from fogactors.wire.messages import EventMessage, TaskMessage, UplinkReport
from fogactors.wire.topology import ACTORS_PREFIX, EVENTS, WORK_PREFIX, Binding, Queue, Topology

EVENT_QUEUE: Final = "uplink.events"
DROP_BATCH: Final = 100


class Backlog:
    """The queues that are forwarded to the center, and their disk budget.

    Args:
        broker: The site's broker.
        journal: The broker's journal.
        settings: The budget and the patterns of the events to forward.
        local: The names of the services that run at the site.
    """

    def __init__(
        self, broker: MemoryBroker, journal: Journal, settings: UplinkSettings, local: Collection[str]
    ) -> None:
        self.broker = broker
        self.journal = journal
        self.rejected = self.dropped = 0
        self._settings = settings
        self._limit = int(settings.budget_mb * 2**20)
        self._shovels: dict[MemoryQueue, Shovel] = {}
        self.is_forwarded = lru_cache(10_000)(partial(_is_forwarded, local))
        journal.put("uplink", "local services", msgspec.json.encode(sorted(local)))  # See `count_stranded`.
        self._declare_event_queue()
        broker.admit = self._admit

    @property
    def size(self) -> int:
        """The size of the messages in the journal, in bytes."""
        return sum(queue.size for queue in self._queues())

    def shovels(self) -> dict[MemoryQueue, Shovel]:
        """Return the shovel of each queue. Clients can create and delete queues at any time."""
        if EVENT_QUEUE not in self.broker.queues:
            self._declare_event_queue()
        known = self._shovels
        self._shovels = {it: known.pop(it, None) or Shovel(self.broker, it.name, "uplink") for it in self._queues()}
        for shovel in known.values():
            shovel.close()
        return self._shovels

    def take_excess(self) -> Batch:
        """Take a batch of the oldest messages to drop, if the backlog exceeds its budget in `drop-oldest` mode."""
        batch: Batch = []
        excess = self.size - self._limit if self._settings.overflow == "drop-oldest" else 0
        while excess > 0 and len(batch) < DROP_BATCH:
            shovels = self.shovels()
            heads = {stored.id: shovel for queue, shovel in shovels.items() if (stored := queue.peek())}
            if not heads or any(queue.is_reading for queue in shovels):
                break
            for delivery in heads[min(heads)].take(1):
                batch.append(delivery)
                excess -= delivery.stored.size
        return batch

    def report(self) -> UplinkReport:
        """Return the size and age of the backlog."""
        queues = self._queues()
        return UplinkReport(
            messages=sum(queue.info().ready + queue.unsettled for queue in queues),
            size=self.size,
            limit=self._limit,
            age_s=round(max(map(self._age_s, queues), default=0.0)),
            rejected=self.rejected,
            dropped=self.dropped,
        )

    def _declare_event_queue(self) -> None:
        # These bindings are not saved. Otherwise, the queue would keep growing after the uplink has been removed.
        self.broker.declare(Topology(queues=(Queue(EVENT_QUEUE),)))
        bindings = tuple(Binding(EVENTS, pattern, EVENT_QUEUE) for pattern in self._settings.events)
        self.broker.declare(Topology(bindings=bindings), auto_delete=True)

    def _queues(self) -> list[MemoryQueue]:
        queues = (queue for name, queue in self.broker.queues.items() if self.is_forwarded(name))
        return [queue for queue in queues if isinstance(queue, MemoryQueue) and not queue.is_transient]

    def _admit(self, queue: str, message: Message) -> str:
        if not self.is_forwarded(queue):
            return ""
        kept = self.size if self._settings.overflow == "reject" else 0
        if kept + len(message.body) > self._limit:
            self.rejected += 1
            return f"the uplink backlog has reached its budget of {self._settings.budget_mb:g} MiB ([uplink] budget_mb)"
        return ""

    def _age_s(self, queue: MemoryQueue) -> float:
        timeline, stored = self.journal.timeline, queue.peek()
        return timeline.now() - stored.saved_at + timeline.epochs.downtime_since(stored.saved_at) if stored else 0.0


def _is_forwarded(local: Collection[str], queue: str) -> bool:
    is_local = f"{queue}.".startswith((ACTORS_PREFIX, *(f"{WORK_PREFIX}{name}." for name in local)))
    return queue == EVENT_QUEUE or (queue.startswith(WORK_PREFIX) and not is_local)


def count_stranded(journal: Journal, services: Collection[str]) -> int:
    """Return the number of messages in the backlog of a site that is starting without an uplink.

    If there are none, remove the entry that marks the journal as belonging to an edge site.

    Args:
        journal: The journal, before the broker has loaded it.
        services: The names of the services that will run in this process. Their tasks are not counted.
    """
    if (saved := journal.entries.get("uplink", {}).get("local services")) is None:
        return 0
    local = [*services, *msgspec.json.decode(saved[1], type=list[str])]
    count = sum(len(ids) for (queue, _), ids in journal.waiting.items() if _is_forwarded(local, queue))
    count += sum(_is_forwarded(local, each.queue) for each in journal.returned)
    if not count:
        journal.drop("uplink", "local services")
    return count


def read(queue: str, message: Message) -> TaskMessage | EventMessage:
    """Decode a message from one of the backlog's queues. Raises `WireError`."""
    kind = EventMessage if queue == EVENT_QUEUE else TaskMessage
    return decode(message.body, kind, message.content_type)
