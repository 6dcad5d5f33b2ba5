"""Acks that may be delayed are sent in batches, without stalling the consumer."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus, consumer
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.server import serve
from tests.bus.amqp.support import quiet
from tests.bus.support import Inbox, queue
from tests.support.polling import eventually

pytestmark = pytest.mark.asyncio

PREFETCH = 10


class Consuming:
    def __init__(self, bus: AmqpBus, broker: MemoryBroker) -> None:
        self.bus, self.inbox, self.broker = bus, Inbox(), broker

    async def handle(self, count: int, *, can_delay: bool = True) -> None:
        for _ in range(count):
            await self.bus.publish("x", "k", Message(b"1"))
            await (await self.inbox.one()).ack(can_delay=can_delay)

    async def depth(self) -> int:
        """Return the number of unacknowledged messages, once the broker has read everything that was sent."""
        await self.bus.inspect("q")
        depth = self.broker.depths()["q"]
        return depth.ready + depth.unsettled


@asynccontextmanager
async def consuming() -> AsyncIterator[Consuming]:
    async with quiet(), MemoryBroker().running() as broker, serve(broker, password="x") as (host, port):
        broker.declare(queue())
        it = Consuming(AmqpBus(f"amqp://user:x@{host}:{port}"), broker)
        try:
            await it.bus.open()
            await it.bus.consume("q", it.inbox, prefetch=PREFETCH)
            yield it
        finally:
            await it.bus.close()


@pytest.fixture
def long_interval(monkeypatch):
    monkeypatch.setattr(consumer, "ACK_INTERVAL_S", 3600.0)


async def test_busy_consumer_holds_all_but_its_first_ack(long_interval):
    async with consuming() as it:
        await it.handle(3)
        assert await it.depth() == 2


async def test_held_acks_are_sent_after_the_interval():
    async with consuming() as it:
        await it.handle(3)
        await eventually(lambda: not it.broker.depths()["q"].unsettled)


async def test_ordinary_ack_also_sends_the_held_acks(long_interval):
    async with consuming() as it:
        await it.handle(3)
        await it.handle(1, can_delay=False)
        assert await it.depth() == 0


async def test_burst_can_use_the_whole_prefetch_while_acks_are_held(long_interval):
    async with consuming() as it:
        await it.handle(3)
        for _ in range(PREFETCH):
            await it.bus.publish("x", "k", Message(b"1"))
        assert len(await it.inbox.take(PREFETCH)) == PREFETCH


async def test_closing_the_bus_sends_the_held_acks(long_interval):
    async with consuming() as it:
        await it.handle(3)
        await it.bus.close()
        await it.bus.open()
        assert await it.depth() == 0
