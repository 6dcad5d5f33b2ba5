"""Buses that share one pair of connections, tested against the embedded broker's AMQP server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest

from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus
from fogactors.bus.amqp.connector import Connector
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.server import serve
from fogactors.errors import BusUnavailable, QueueMissing
from tests.bus.amqp.support import failing, quiet
from tests.bus.support import Inbox, queue
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

pytestmark = pytest.mark.asyncio


@asynccontextmanager
async def sharing() -> AsyncIterator[tuple[AmqpBus, AmqpBus, TcpProxy]]:
    """Yield two open buses with the same connector, and the proxy that carries their connections."""
    async with (
        quiet(),
        MemoryBroker().running() as broker,
        serve(broker, password="x") as address,
        TcpProxy.to(*address) as proxy,
    ):
        broker.declare(queue())
        url = f"amqp://user:x@127.0.0.1:{proxy.port}"
        connector = Connector(url, "shared")
        first, second = AmqpBus(url, connector=connector), AmqpBus(url, connector=connector)
        try:
            await open_all(first, second)
            yield first, second, proxy
        finally:
            await first.close()
            await second.close()


async def open_all(*buses: AmqpBus) -> None:
    async with anyio.create_task_group() as tasks:
        for bus in buses:
            tasks.start_soon(bus.open)


async def test_closing_a_bus_releases_only_its_deliveries_and_queues():
    async with sharing() as (first, second, proxy):
        held, inbox = Inbox(), Inbox()
        await first.open_exclusive("first", ())
        await second.open_exclusive("second", ())
        await first.consume("q", held, prefetch=1)
        await first.publish("x", "k", Message(b"1"))
        await held.one()
        await second.consume("q", inbox, prefetch=1)

        await first.close()

        assert (await inbox.one()).redelivered
        assert (await second.inspect("second")).ready == 0
        with pytest.raises(QueueMissing):
            await second.inspect("first")
        with pytest.raises(BusUnavailable):
            await first.inspect("q")
        assert (proxy.accepted, proxy.connections) == (2, 2)
        await second.close()
        await eventually(lambda: proxy.connections == 0, "the last bus closes the connections")


async def test_lost_connection_is_reported_to_each_bus_and_replaced_once():
    async with sharing() as (first, second, proxy):
        proxy.cut()
        with anyio.fail_after(5):
            assert await first.wait_lost() == await second.wait_lost()
        await first.open()
        await second.close()  # A late cleanup must not close the new connections.
        await second.open()
        for bus in (first, second):
            await bus.publish("x", "k", Message(b"1"))
        assert proxy.accepted == 4


async def test_open_respects_its_timeout_while_another_bus_is_connecting():
    async with sharing() as (first, second, proxy), anyio.create_task_group() as tasks:
        await first.close()
        await second.close()
        proxy.stall()
        tasks.start_soon(first.open)
        await eventually(lambda: proxy.accepted == 3, "the first bus is connecting")
        _, took = await failing(second.open(timeout=0.1))
        assert took < 5
        proxy.resume()


@pytest.mark.expensive
async def test_publish_backlog_does_not_delay_another_bus_on_the_same_connection():
    async with sharing() as (first, second, _):
        for bus in (first, second):
            await bus.publish("x", "k", Message(b"opens the channel"))
        async with anyio.create_task_group() as tasks:
            for _ in range(50):
                tasks.start_soon(first.publish, "x", "k", Message(bytes(300_000)))
            tasks.start_soon(second.publish, "x", "k", Message(b"small"))
        inbox = Inbox()
        await second.consume("q", inbox, prefetch=10)
        assert b"small" in [each.body for each in await inbox.take(10)]
