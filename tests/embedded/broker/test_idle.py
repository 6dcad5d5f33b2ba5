"""Skip delays while the embedded broker is idle."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import anyio
import anyio.lowlevel
import pytest

from fogactors.bus import Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.broker.idle import IDLE_S
from fogactors.testing.clock import SkewedClock
from fogactors.wire import Binding, Exchange, Policy, Queue, Topology
from tests.bus.support import Inbox, bodies
from tests.support.errors import raises
from tests.support.polling import eventually

pytestmark = pytest.mark.asyncio

HOUR_S = 3600.0
SILENCE_S = 30 * IDLE_S
"""Seconds to wait before concluding that no message will arrive."""

DELAY = Policy(
    overflow="reject-publish",
    message_ttl_ms=int(HOUR_S * 1000),
    dead_letter_exchange="",
    dead_letter_strategy="at-least-once",
)
TOPOLOGY = Topology(
    exchanges=(Exchange("x", "direct"), Exchange("delay", "fanout"), Exchange("log", "fanout")),
    queues=(Queue("q"), Queue("later"), Queue("delay", policy=DELAY), Queue("log", "stream")),
    bindings=(Binding("x", "k", "q"), Binding("delay", "", "delay"), Binding("log", "", "log")),
)


@dataclass
class World:
    broker: MemoryBroker
    bus: MemoryBus
    skips: list[float]
    later: Inbox
    """The messages delivered after the delay."""

    async def delay(self) -> None:
        await self.bus.publish("delay", "later", Message(b"delayed"))

    async def stays_where_it_is(self) -> None:
        await anyio.sleep(SILENCE_S)
        assert (self.skips, self.later.deliveries) == ([], [])

    async def comes(self) -> None:
        delivery = await self.later.one()
        assert (delivery.body, len(self.skips)) == (b"delayed", 1)
        assert HOUR_S - 5 < self.skips[0] <= HOUR_S
        await delivery.ack()


@asynccontextmanager
async def world() -> AsyncGenerator[World]:
    clock, skips = SkewedClock(), []

    def skip(seconds: float) -> None:
        skips.append(seconds)
        clock.advance(seconds)

    async with MemoryBroker(clock=clock.monotonic, skip=skip).running() as broker:
        broker.declare(TOPOLOGY)
        bus = MemoryBus(broker, name="mine")
        await bus.open()
        later = Inbox()
        await bus.consume("later", later, prefetch=10)
        yield World(broker, bus, skips, later)


async def test_skipping_delay_advances_clock():
    async with world() as it:
        await it.delay()
        await it.comes()


async def test_consecutive_delays_are_skipped():
    async with world() as it:
        await it.delay()
        await it.comes()
        it.skips.clear()
        await it.delay()
        await it.comes()


async def test_unacknowledged_messages_prevent_skipping_a_delay():
    async with world() as it:
        inbox = Inbox()
        await it.bus.consume("q", inbox, prefetch=1)
        await it.bus.publish("x", "k", Message(b"work"))
        await it.delay()
        await it.stays_where_it_is()
        await (await inbox.one()).ack()
        await it.comes()


async def test_messages_of_disconnected_consumer_prevent_skipping_a_delay():
    async with world() as it:
        worker = MemoryBus(it.broker, name="worker")
        await worker.open()
        await worker.consume("q", Inbox(), prefetch=1)
        await it.bus.publish("x", "k", Message(b"work"))
        it.broker.kill_connection("worker")
        await it.delay()
        await it.stays_where_it_is()
        await worker.open()
        inbox = Inbox()
        await worker.consume("q", inbox, prefetch=1)
        await (await inbox.one()).ack()
        await it.comes()
        # This time the worker closes cleanly, so the broker does not wait for it to reconnect.
        await worker.close()
        await it.bus.publish("x", "k", Message(b"nobody's"))
        it.skips.clear()
        await it.delay()
        await it.comes()


async def test_continuous_publishing_prevents_skipping_a_delay():
    async with world() as it:
        await it.delay()
        for _ in range(100):
            await it.bus.publish("x", "k", Message(b"nobody's"))
            await anyio.lowlevel.checkpoint()
        assert it.skips == []
        await it.comes()


async def test_messages_without_consumer_do_not_prevent_skipping_a_delay():
    async with world() as it:
        consumer = await it.bus.consume("q", Inbox(), prefetch=1)
        await consumer.close()
        await it.bus.publish("x", "k", Message(b"nobody's"))
        await it.bus.publish("log", "k", Message(b"to be read, not to be worked off"))
        await it.bus.consume("log", Inbox(), prefetch=1, offset="first")
        await it.delay()
        await it.comes()


async def test_publish_waiting_for_connection_prevents_skipping_a_delay():
    async with world() as it:
        other = MemoryBus(it.broker)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(other.publish, "x", "k", Message(b"waits"))
            await anyio.lowlevel.checkpoint()
            await it.delay()
            await it.stays_where_it_is()
            await other.open()
        await it.comes()


async def test_publish_waiting_for_confirm_prevents_skipping_a_delay():
    async with world() as it:
        it.broker.faults.confirm_delay_s = 2 * SILENCE_S
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(it.delay)
            await it.stays_where_it_is()
        await it.comes()


async def test_message_expiration_is_not_skipped():
    async with world() as it:
        await it.bus.publish("x", "k", Message(b"short-lived", expiration=HOUR_S))
        await it.stays_where_it_is()
        inbox = Inbox()
        await it.bus.consume("q", inbox, prefetch=1)
        assert bodies(inbox.deliveries) == [b"short-lived"]


async def test_delayed_messages_are_released_when_clock_advances_to_due_time():
    clock = SkewedClock()
    async with MemoryBroker(clock=clock.monotonic).running() as broker:
        broker.declare(TOPOLOGY)
        bus = MemoryBus(broker)
        await bus.open()
        await bus.publish("delay", "later", Message(b"delayed"))
        clock.advance(HOUR_S - 1)
        broker.clock_moved()
        await anyio.sleep(SILENCE_S)
        assert broker.depths()["delay"].ready == 1
        clock.advance(1)
        broker.clock_moved()
        await eventually(lambda: broker.depths()["later"].ready == 1)


async def test_publish_consume_and_ack_each_set_the_broker_change_event():
    async with world() as it:
        inbox = Inbox()

        async def settle() -> None:
            await (await inbox.one()).ack()

        changes = {
            "publish": lambda: it.bus.publish("x", "k", Message(b"1")),
            "consume": lambda: it.bus.consume("q", inbox, prefetch=1),
            "settle": settle,
        }
        for what, change in changes.items():
            stirred = it.broker.next_change()
            await change()
            assert stirred.is_set(), what


async def test_read_accepts_streams_and_rejects_queues():
    async with world() as it:
        for body in (b"1", b"2"):
            await it.bus.publish("log", "", Message(body))
        assert [each.body for each in it.broker.read("log")] == [b"1", b"2"]
        with raises(ValueError, "'q'"):
            it.broker.read("q")
