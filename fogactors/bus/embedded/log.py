"""Save the embedded broker's messages and topology to the journal, and restore them at startup."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, isfinite
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from fogactors.bus.base import Death
from fogactors.bus.embedded.channel import StoredMessage, WireMessage
from fogactors.clock import unix_time
from fogactors.journal import DEFAULT_PRIORITY, Journal, SavedMessage
from fogactors.wire.topology import Binding, Exchange, Queue, Topology

T = TypeVar("T")
Part = Exchange | Queue | Binding

_KINDS: Final[dict[type, str]] = {Exchange: "exchange", Queue: "queue", Binding: "binding"}
"""The name of the journal entry type for each topology class. These names are part of the file format."""


class _Record(Struct, frozen=True, array_like=True):
    """The saved form of a message, excluding its position in the queue."""

    exchange: str
    key: str
    message_id: str
    message: WireMessage
    deaths: tuple[Death, ...]


_decoder = msgspec.msgpack.Decoder(_Record)


class QueueLog:
    """An adapter that records changes to durable queues in the journal.

    Args:
        journal: The journal to write to.
        clock: The broker's clock. Expiry times are converted to Unix time when they are saved.
    """

    def __init__(self, journal: Journal, clock: Callable[[], float]) -> None:
        self.journal = journal
        self._ahead_s = unix_time() - clock()
        """The offset in seconds that converts the broker's clock to Unix time."""

    # -- called by the queues

    def added(self, queue: str, stored: StoredMessage, priority: int = DEFAULT_PRIORITY) -> None:
        stored.id = self.journal.last_id + 1
        record = msgspec.msgpack.encode((stored.exchange, stored.key, stored.message_id, stored.message, stored.deaths))
        stored.size = len(record)
        expires = stored.expires + self._ahead_s if isfinite(stored.expires) else None
        self.journal.add(SavedMessage(stored.id, queue, stored.seq, expires, record, priority))

    def delivered(self, stored: StoredMessage) -> None:
        self.journal.mark_delivered(stored.id, stored.returns)

    def gone(self, id: int) -> None:  # noqa: A002
        """Remove a message from the journal after it has left its queue."""
        self.journal.remove(id)

    def emptied(self, queue: str) -> None:
        """Remove all of a queue's messages from the journal."""
        self.journal.remove_queue(queue, self.journal.last_id)

    def read(self, ids: Sequence[int], found: Callable[[int, dict[int, StoredMessage]], None]) -> None:
        """Read messages from the journal and pass them to the `found` callback.

        The callback receives the last ID that was checked and a dictionary of the messages, keyed by ID.
        """
        self.journal.read(ids, lambda last, saved: found(last, {each.id: self.decode(each) for each in saved}))

    # -- called by the broker

    def declared(self, part: Part) -> None:
        self.journal.put(_KINDS[type(part)], _key(part), msgspec.json.encode(part))

    def deleted(self, part: Part) -> None:
        self.journal.drop(_KINDS[type(part)], _key(part))

    def topology(self) -> Topology:
        """Return the topology that clients declared before the restart."""
        saved = self.journal.entries

        def read(kind: type[T]) -> tuple[T, ...]:
            return tuple(msgspec.json.decode(value, type=kind) for _, value in saved.pop(_KINDS[kind], {}).values())

        return Topology(read(Exchange), read(Queue), read(Binding))

    def decode(self, saved: SavedMessage) -> StoredMessage:
        record = _decoder.decode(saved.record)
        stored = StoredMessage(record.message, record.message_id, record.exchange, record.key, record.deaths)
        stored.id, stored.seq, stored.size = saved.id, saved.seq, len(saved.record)
        stored.expires = inf if saved.expires is None else saved.expires - self._ahead_s
        stored.returns = 0 if saved.returns is None else saved.returns + 1
        return stored


def _key(part: Part) -> str:
    if isinstance(part, Binding):
        key = (part.exchange, part.key, part.queue)
        return msgspec.json.encode((*key, "exchange") if part.to_exchange else key).decode()
    return part.name
