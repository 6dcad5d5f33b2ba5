"""`BrokerAdmin` against RabbitMQ and the broker of `fogactors up`."""

from __future__ import annotations

import asyncio
import logging
import struct
import traceback
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from urllib.parse import quote, urlsplit

import aio_pika
import anyio
import pytest
from pamqp import commands

from fogactors.bus import Message
from fogactors.bus.admin import BrokerAdmin
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.server import serve
from fogactors.embedded.broker.server.messages import read_message
from fogactors.errors import AccessRefused, BusUnavailable, MessageTooLarge, QueueMissing, TopologyMismatch
from fogactors.wire import Exchange, Topology
from tests.bus.amqp.support import quiet, through
from tests.services import service_url
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

from .support import work

pytestmark = [pytest.mark.system, pytest.mark.asyncio]
on_both = pytest.mark.parametrize("kind", ["up", pytest.param("rabbitmq", marks=pytest.mark.services)])

PASSWORD = "p%41ss/w@rd:+ é"  # noqa: S105


@asynccontextmanager
async def broker(kind: str = "up") -> AsyncIterator[tuple[str, TcpProxy]]:
    """Provide a broker URL and the proxy that it points to."""
    async with quiet(), AsyncExitStack() as stack:
        if kind == "up":
            embedded = await stack.enter_async_context(MemoryBroker().running())
            host, port = await stack.enter_async_context(serve(embedded, password=PASSWORD))
            url = f"amqp://user:{quote(PASSWORD, safe='')}@{host}:{port}"
        else:
            url = service_url("FOGACTORS_TEST_AMQP_URL")
        async with TcpProxy.to(urlsplit(url).hostname, urlsplit(url).port) as proxy:
            yield through(proxy, url), proxy


async def connect(url: str, **options) -> None:
    async with BrokerAdmin.open(url, "test", **options):
        pass


async def forwarded(kind: str, n, message: Message):
    async with broker(kind) as (url, _), BrokerAdmin.open(url, "test") as admin:
        await admin.declare(work(n))
        async with admin.forwarding_to(n("q")) as forward:
            await forward("original.key", message)
        async with await aio_pika.connect(url) as connection:
            channel = await (await connection.channel()).get_underlay_channel()
            return await channel.basic_get(n("q"))


@on_both
async def test_declare_creates_what_check_reports_missing(kind, n):
    async with broker(kind) as (url, _), BrokerAdmin.open(url, "test") as admin:
        assert len(await admin.check(work(n))) == 2
        await admin.declare(work(n))
        assert await admin.check(work(n)) == []


@on_both
async def test_conflicting_declaration_raises_topology_mismatch(kind, n):
    async with broker(kind) as (url, _), BrokerAdmin.open(url, "test") as admin:
        await admin.declare(work(n))
        with pytest.raises(TopologyMismatch):
            await admin.declare(Topology(exchanges=(Exchange(n("x"), "topic"),)))


@on_both
async def test_forward_preserves_routing_key_and_third_party_properties(kind, n):
    names = ("content_type", "content_encoding", "correlation_id", "reply_to", "message_id", "message_type", "app_id")
    kept = {name: name for name in names} | {"priority": 7, "delivery_mode": 2, "expiration": "600000"}
    properties = commands.Basic.Properties(**kept, headers={"a": [1, {"b": None}]}, user_id="another user")
    header = struct.pack(">HHQ", commands.Basic.frame_id, 0, 4) + properties.marshal()
    received = await forwarded(kind, n, read_message(header, b"body"))
    assert (received.body, received.routing_key) == (b"body", "original.key")
    assert {name: getattr(received.header.properties, name) for name in kept} == kept
    assert received.header.properties.headers["a"] == [1, {"b": None}]


async def test_forward_preserves_the_default_priority(n):
    assert (await forwarded("up", n, Message(b""))).header.properties.priority is None


@on_both
async def test_forward_to_a_missing_queue_raises(kind, n):
    async with broker(kind) as (url, _), BrokerAdmin.open(url, "test") as admin:
        with pytest.raises(QueueMissing):
            async with admin.forwarding_to(n("q")):
                pass


@pytest.mark.services
async def test_oversized_message_raises_message_too_large(n):
    async with broker("rabbitmq") as (url, _), BrokerAdmin.open(url, "test") as admin:
        await admin.declare(work(n))
        async with admin.forwarding_to(n("q")) as forward:
            with pytest.raises(MessageTooLarge):
                await forward("k", Message(bytes(17 * 2**20)))


@on_both
async def test_rejected_login_does_not_reveal_the_password(kind, caplog):
    caplog.set_level(logging.DEBUG)
    async with broker(kind) as (url, _):
        wrong = url.replace("@", "hunter2@")
        with pytest.raises(AccessRefused) as caught:
            await connect(wrong)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value)) + caplog.text


@pytest.mark.services
async def test_missing_virtual_host_raises_access_refused():
    async with broker("rabbitmq") as (url, _):
        with pytest.raises(AccessRefused):
            await connect(url + "missing")


async def test_unreachable_hosts_are_skipped_without_logging(caplog):
    async with broker() as (url, _):
        await connect(url.replace("@", "@" + "127.0.0.1:1," * 30), connect_timeout=100)
    assert caplog.records == []


async def test_application_connection_logs_are_not_suppressed(caplog):
    with pytest.raises(ConnectionError):
        await aio_pika.connect("amqp://127.0.0.1:1")
    assert caplog.records


async def test_unresponsive_host_times_out():
    async with broker() as (url, proxy):
        proxy.stall()
        with pytest.raises(BusUnavailable):
            await connect(url, connect_timeout=0.1)


@pytest.mark.parametrize("fault", [TcpProxy.cut, TcpProxy.stall])
async def test_lost_connection_fails_every_pending_forward(fault, n, caplog):
    async with broker() as (url, proxy):
        async with BrokerAdmin.open(url, "test", timeout=2) as admin:
            await admin.declare(work(n))
            async with admin.forwarding_to(n("q")) as forward:
                fault(proxy)
                errors = await asyncio.gather(*(forward("k", Message(b"")) for _ in range(20)), return_exceptions=True)
        proxy.resume()
        await eventually(lambda: proxy.connections == 0)
    assert {type(each) for each in errors} == {BusUnavailable}
    assert caplog.records == []


async def test_cancellation_by_aio_pika_becomes_bus_unavailable(n):
    async with broker() as (url, proxy):
        connection = await aio_pika.connect(url)
        proxy.stall()
        pending = asyncio.create_task(BrokerAdmin(connection, 30).declare(work(n)))
        await anyio.wait_all_tasks_blocked()
        await connection.close(asyncio.CancelledError())  # aio-pika does this after missed heartbeats.
        with pytest.raises(BusUnavailable):
            await pending


async def test_cancellation_by_the_caller_propagates(n):
    async with broker() as (url, proxy), BrokerAdmin.open(url, "test") as admin:
        proxy.stall()
        with anyio.move_on_after(0.05) as scope:
            await admin.declare(work(n))
        proxy.resume()
    assert scope.cancelled_caught
