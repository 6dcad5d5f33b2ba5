"""A dead letter stream and a manually updated index on the embedded services."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

from msgspec import Raw

from fogactors.bus import Delivery, Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.store.registry import local_store
from fogactors.features.deadletters.store import DeadLetterEntry, DeadLetterIndex
from fogactors.features.deadletters.stream import entry_of
from fogactors.ops.dlq import Operator, Selection
from fogactors.store.clock import Clock
from fogactors.tasks.deadletter import DEAD_LETTER_TYPE, publish_dead_letter
from fogactors.testing.store import KitKeyspace
from fogactors.wire import decode, encode, fog_topology
from fogactors.wire.messages import DeadLetter, DeadLetterUpdate, ErrorInfo, TaskMessage
from fogactors.wire.topology import DLQ_STREAM

NOW = datetime(2030, 1, 1, 12, tzinfo=UTC)
EVERYTHING = Selection()


def letter_of(id_: str, *, name: str = "shop.add", args: bytes = b'{"a":1,"b":2}', **fields: Any) -> DeadLetter:
    """Return a dead letter for a task that failed a minute ago."""
    generation = fields.get("generation", 0)
    task = TaskMessage(id=id_, name=name, args=Raw(args), created=NOW - timedelta(hours=1), generation=generation)
    known: dict[str, Any] = {
        "reason": "failed",
        "body": encode(task),
        "task_id": id_,
        "name": name,
        "origin": "tasks.normal",
        "attempts": 3,
        "error": ErrorInfo(type="ValueError", message="no\nluck", traceback="Traceback\n  line 1\n"),
        "first": task.created,
        "last": NOW - timedelta(minutes=1),
    }
    return DeadLetter(id=id_, **(known | fields))


class Frozen(Clock):
    def now(self) -> datetime:
        return NOW


class Desk:
    def __init__(self, broker: MemoryBroker, bus: MemoryBus) -> None:
        self.broker = broker
        self.bus = bus
        self.store = KitKeyspace()
        self.store_client = local_store(self.store, Frozen())
        self.index = DeadLetterIndex(self.store_client)
        self.told: list[str] = []

    def operator(self, **options: Any) -> Operator:
        return Operator(self.bus, self.store_client, report=self.told.append, **options)

    async def park(self, *letters: DeadLetter) -> None:
        for letter in letters:
            await publish_dead_letter(self.bus, DLQ_STREAM, letter, timeout=1)
        await self.catch_up()

    async def catch_up(self) -> None:
        """Index new stream records, as the reaper does."""
        at = await self.index.position()
        for offset, record in enumerate(self.broker.read(DLQ_STREAM)):
            if at is not None and offset <= at:
                continue
            is_letter = record.type == DEAD_LETTER_TYPE
            known: DeadLetterEntry | DeadLetterUpdate = (
                entry_of(decode(record.body, DeadLetter), offset)
                if is_letter
                else decode(record.body, DeadLetterUpdate)
            )
            at = await self.index.apply(at, [known], offset)

    async def states(self) -> dict[str, str]:
        return {letter.id: letter.state async for batch in self.index.scan() for letter in batch}

    async def tasks(self, queue: str = "tasks.normal") -> list[TaskMessage]:
        """Consume and return the queued tasks."""
        got: list[Delivery] = []
        consumer = await self.bus.consume(queue, got.append, prefetch=10_000)
        for delivery in got:
            await delivery.ack()
        await consumer.close()
        return [decode(delivery.body, TaskMessage, delivery.content_type) for delivery in got]

    def fates(self) -> list[tuple[str, str]]:
        records = [record for record in self.broker.read(DLQ_STREAM) if record.type != DEAD_LETTER_TYPE]
        return [(fate.id, fate.state) for fate in (decode(record.body, DeadLetterUpdate) for record in records)]

    async def fill(self, key: str, count: int) -> None:
        for _ in range(count):
            await self.bus.publish("tasks.direct", key, Message(b"{}"))


@asynccontextmanager
async def desk() -> AsyncIterator[Desk]:
    async with MemoryBroker().running() as broker:
        broker.declare(fog_topology(retention_s=86_400))
        bus = MemoryBus(broker, name="operator", max_body=3_000_000)
        await bus.open()
        yield Desk(broker, bus)
        await bus.close()
