"""Test the limits on the traffic and the memory that one site can use at the center."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from urllib.parse import urlsplit

import anyio
import anyio.to_thread
import pika
import pytest
from msgspec import Raw, json
from msgspec.structs import replace
from pika.frame import Body, Header, Method

from fogactors import File, gather
from fogactors.edge.gateway import peer, quota
from fogactors.edge.gateway.quota import BURST_S, MAX_DELAY_S, MAX_DELAYED_BYTES, RankedThrottle, Throttle
from fogactors.edge.operator import enrollment
from fogactors.edge.protocol import Forwarded
from fogactors.embedded.broker.server import sites
from fogactors.errors import FogError
from fogactors.ops.dlq import Operator, Selection
from fogactors.ops.nodes import read_nodes
from fogactors.wire.sites import MAX_REQUEST_BYTES, ingress
from fogactors.wire.topology import EVENTS, Binding, Queue, Topology
from tests.edge.attacker import requests_of, url_of
from tests.edge.network import Network
from tests.edge.test_security import batch, stolen, task, upload
from tests.support.errors import Mentions, raises
from tests.support.polling import TIMEOUT_S, eventually
from tests.tasks.payloads.support import data

pytestmark = pytest.mark.asyncio


@pytest.mark.virtual_time
async def test_throttle_allows_a_burst_and_then_the_rate():
    throttle = Throttle()
    started = anyio.current_time()
    for _ in range(300):
        await throttle.admit(0.1, 1)
    assert anyio.current_time() - started == pytest.approx(30 - BURST_S, abs=0.2)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("rank", "delay_s"), [(0, 0), (1, 5), (2, 5)], ids=["high", "normal", "low"])
async def test_request_waits_only_for_the_same_or_a_higher_priority(rank, delay_s):
    throttle = RankedThrottle()
    await throttle.admit(1, BURST_S + 5, 1)
    started = anyio.current_time()
    await throttle.admit(rank, 0.1, 1)
    assert anyio.current_time() - started == pytest.approx(delay_s, abs=0.2)


@pytest.mark.virtual_time
async def test_priorities_share_one_rate():
    throttle = RankedThrottle()
    started = anyio.current_time()
    for number in range(300):
        await throttle.admit(number % 3, 0.1, 1)
    assert anyio.current_time() - started == pytest.approx(30 - BURST_S, abs=0.2)


@pytest.mark.virtual_time
async def test_throttle_admits_requests_in_order():
    async def request(number: int, cost_s: float) -> None:
        await throttle.admit(cost_s, 1)
        admitted.append(number)

    throttle = Throttle()
    admitted: list[int] = []
    async with anyio.create_task_group() as tasks:
        for number, cost_s in enumerate([BURST_S + 1, 3, 0, 0.5, 0, 0]):
            tasks.start_soon(request, number, cost_s)
    assert admitted == [0, 1, 2, 3, 4, 5]


@pytest.mark.virtual_time
@pytest.mark.parametrize(("debt_s", "size"), [(MAX_DELAY_S + 1, 1), (1, MAX_DELAYED_BYTES + 1)])
async def test_throttle_rejects_a_request_that_exceeds_the_delay_or_size_limit(debt_s, size):
    throttle = Throttle()
    throttle.charge(BURST_S + debt_s)
    with raises(FogError, "exceeded its quota"):
        await throttle.admit(0, size)


@pytest.mark.system
async def test_messages_that_reuse_a_large_value_are_throttled(tmp_path, monkeypatch):
    monkeypatch.setattr(quota, "BURST_S", 0.001)
    monkeypatch.setattr(peer, "SCAN_BYTES_PER_S", 1)
    async with stolen(tmp_path) as (_, send):
        args = Raw(b'{"value":%b}' % await upload(send, json.encode("x" * 250_000)))
        tasks = [task(str(number), args=args) for number in range(100)]
        errors = (await send(batch("work.hub", *tasks), Forwarded)).errors
        assert 0 not in errors
        assert ("FogError", Mentions("quota")) in errors.values()


async def set_quota(net: Network, **limits: float) -> None:
    await net.admin.store.sites.write(replace(await enrollment.find_site(net.admin, "north"), **limits))


async def is_throttled(net: Network) -> bool:
    nodes = await read_nodes(net.admin.store, await net.admin.store.heartbeats())
    return any(node.uplink and node.uplink.is_throttled for node in nodes)


@pytest.mark.system
@pytest.mark.parametrize("max_delay_s", [MAX_DELAY_S, 0.0], ids=["delayed", "rejected"])
async def test_site_over_its_rate_is_slowed_and_reported_and_loses_nothing(tmp_path, monkeypatch, max_delay_s):
    monkeypatch.setattr(quota, "BURST_S", 0.1)
    monkeypatch.setattr(quota, "MAX_DELAY_S", max_delay_s)
    async with Network.open(tmp_path, online=False) as net, net.running_site(ttl_s=3):
        await set_quota(net, max_rate=40)
        ids = [(await net.echo.submit(number)).id for number in range(100)]
        started = anyio.current_time()
        await net.drain()
        assert anyio.current_time() - started > 1
        assert [queued.id for queued in net.queued()] == ids
        await eventually(lambda: is_throttled(net), "the report")


@pytest.mark.system
async def test_alarm_with_a_file_does_not_pay_for_a_flow(tmp_path):
    async with Network.open(tmp_path) as net:

        @net.hub.task(name="alarm", priority="high")
        async def alarm(photo: File) -> int:
            return photo.size

        await set_quota(net, max_rate=1)
        async with net.worker(), net.running_site():
            await gather([net.echo.call(number) for number in range(200)]).submit()
            await net.drain()
            photo = File.from_bytes(data(0.02), "a")
            assert await (await alarm.submit(photo)).result(TIMEOUT_S) == photo.size


@pytest.mark.system
async def test_normal_task_does_not_pay_for_a_flow_of_low_priority(tmp_path):
    async with Network.open(tmp_path) as net:
        await set_quota(net, max_rate=1)
        async with net.worker(), net.running_site():
            flow = await gather([net.echo.options(priority="low").call(number) for number in range(200)]).submit()
            await net.drain()
            assert await (await net.echo.submit(7)).result(TIMEOUT_S) == 7
            assert await flow.result(TIMEOUT_S) == list(range(200))


@pytest.mark.system
async def test_site_over_its_upload_rate_is_slowed(tmp_path, monkeypatch):
    monkeypatch.setattr(quota, "BURST_S", 0.1)
    async with Network.open(tmp_path) as net:

        @net.hub.task(name="measure")
        async def measure(source: File) -> int:
            return source.size

        await set_quota(net, max_upload_mb=1.0)
        async with net.worker(), net.running_site():
            source = File.from_bytes(data(2), "a")
            started = anyio.current_time()
            assert await (await measure.submit(source)).result(TIMEOUT_S) == source.size
            assert anyio.current_time() - started > 1


@pytest.mark.system
async def test_flood_without_heartbeats_is_reported(tmp_path, monkeypatch):
    async def flood() -> bool:
        await send(batch("work.hub", *(task(str(number)) for number in range(500))), Forwarded)
        return await is_throttled(net)

    monkeypatch.setattr(quota, "BURST_S", 0.1)
    async with Network.open(tmp_path) as net, requests_of(url_of(net.token), "north") as send:
        await eventually(flood, "the report")


@pytest.mark.system
async def test_ungranted_event_is_dead_lettered_and_can_be_replayed(tmp_path):
    def forwarded() -> list[str]:
        return [key for queue, key, _ in net.broker.undelivered() if queue == "all"]

    async with Network.open(tmp_path) as net:
        net.broker.declare(Topology(queues=(Queue("all"),), bindings=(Binding(EVENTS, "#", "all"),)))
        async with net.running_site(events=("#",)) as site:
            await net.hub.publish("billing.paid")
            await net.hub.publish("door.opened")
            await eventually(lambda: forwarded() == ["door.opened"])
            assert not net.report.error

            await set_quota(net, publishes=("#",))
            clients = site.program.clients
            operator = Operator(await clients.open_bus(), clients.store)

            async def replay() -> bool:
                await operator.replay(Selection(), rate=0, again=False)
                return len(forwarded()) > 1

            await eventually(replay, "the replayed event")
            assert forwarded() == ["door.opened", "billing.paid"]


@contextmanager
def logged_in(net: Network) -> Iterator[pika.BlockingConnection]:
    login = urlsplit(url_of(net.token))
    credentials = pika.PlainCredentials(login.username, login.password)
    connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", login.port, credentials=credentials))
    with socket_of(connection), closing(connection._impl.ioloop):
        yield connection


def socket_of(connection: pika.BlockingConnection) -> socket.socket:
    return connection._impl._transport._sock


def wait_for_disconnection(connection: pika.BlockingConnection) -> None:
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        connection.sleep(TIMEOUT_S)


@pytest.mark.system
async def test_new_connection_replaces_the_oldest_one_of_a_site(tmp_path):
    def connect_too_often() -> None:
        with ExitStack() as stack:
            oldest, *others = [stack.enter_context(logged_in(net)) for _ in range(sites.MAX_CONNECTIONS + 1)]
            wait_for_disconnection(oldest)
            assert all(connection.channel().is_open for connection in others)

    async with Network.open(tmp_path) as net:
        await anyio.to_thread.run_sync(connect_too_often)


@pytest.mark.system
@pytest.mark.parametrize(("channels", "frames", "size"), [(12, 31, 131_000), (1, 3000, 0)], ids=["large", "empty"])
async def test_unfinished_messages_of_a_site_are_limited(tmp_path, channels, frames, size):
    def leave_unfinished() -> None:
        with logged_in(net) as connection:
            numbers = [connection.channel().channel_number for _ in range(channels)]
            stream = socket_of(connection)
            stream.settimeout(TIMEOUT_S)
            try:
                for number in numbers:
                    stream.sendall(Method(number, pika.spec.Basic.Publish(exchange=ingress("north"))).marshal())
                    stream.sendall(Header(number, MAX_REQUEST_BYTES, pika.BasicProperties()).marshal())
                    stream.sendall(Body(number, bytes(size)).marshal() * frames)
            except ConnectionError:
                return
            stream.setblocking(False)
            wait_for_disconnection(connection)

    async with Network.open(tmp_path) as net:
        await anyio.to_thread.run_sync(leave_unfinished)


@pytest.mark.system
async def test_site_cannot_publish_an_oversized_request(tmp_path):
    def publish() -> None:
        with logged_in(net) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            with pytest.raises(pika.exceptions.ChannelClosedByBroker) as caught:
                channel.basic_publish(ingress("north"), "", bytes(MAX_REQUEST_BYTES + 1))
            assert caught.value.reply_text == Mentions("larger than")

    async with Network.open(tmp_path) as net:
        await anyio.to_thread.run_sync(publish)
