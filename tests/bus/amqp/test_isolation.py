"""A client leaves a silent host only if another host confirms messages. Each host is a proxy for the same broker."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

import anyio
import pytest
from anyio.abc import SocketStream
from msgspec.structs import replace

from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus
from fogactors.bus.amqp.canary import check_hosts
from fogactors.bus.amqp.frames import HEARTBEAT
from fogactors.bus.hosts import parse_hosts
from fogactors.bus.management import Management
from fogactors.errors import BusUnavailable
from fogactors.tasks.declaration import Declaration, RestorationReporter
from fogactors.util.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire import Topology, fog_topology
from fogactors.wire.sites import site_login
from fogactors.wire.topology import CANARY, CANARY_QUEUE
from tests.bus.amqp.support import failing, quiet
from tests.bus.support import Names, send, work
from tests.services import RabbitMQ
from tests.services.rabbitmq import VHOST
from tests.support.errors import Mentions
from tests.support.polling import eventually
from tests.support.proxy import Direction, Link, TcpProxy

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]

FAST = Timings(canary_interval_s=0.05, canary_timeout_s=1.5)
SEARCH_S = 2 * FAST.canary_timeout_s
"""The time that a client needs to detect an isolated host."""
CONFIRM = re.compile(rb"\x01..\0\0\0\x0d\0\x3c\0\x50.{9}\xce", re.DOTALL)


@dataclass
class HostLink(Link):
    """A link that counts the broker's confirms, and replaces them with heartbeats while the host is isolated."""

    is_isolated: bool = False
    confirms: int = 0

    async def transmit(self, source: SocketStream, direction: Direction) -> bytes:
        chunk = await super().transmit(source, direction)
        self.confirms += len(CONFIRM.findall(chunk))
        return CONFIRM.sub(HEARTBEAT, chunk) if self.is_isolated else chunk


@dataclass
class ProxyCluster:
    hosts: list[TcpProxy]
    url: str
    admin: AmqpBus
    stack: AsyncExitStack

    async def connect(self, timings: Timings = FAST, url: str = "") -> AmqpBus:
        bus = AmqpBus(url or self.url, timings=timings)
        self.stack.push_async_callback(bus.close)
        await bus.open()
        return bus

    async def current(self) -> TcpProxy:
        """Return the only host that has connections."""
        await eventually(lambda: sum(host.connections > 0 for host in self.hosts) == 1)
        return next(host for host in self.hosts if host.connections)

    @property
    def logins(self) -> int:
        return sum(host.accepted for host in self.hosts)


@asynccontextmanager
async def cluster_of(rabbit: RabbitMQ, n: Names, count: int = 2) -> AsyncIterator[ProxyCluster]:
    system = fog_topology()
    canary = Topology(
        tuple(exchange for exchange in system.exchanges if exchange.name == CANARY),
        tuple(queue for queue in system.queues if queue.name == CANARY_QUEUE),
        tuple(binding for binding in system.bindings if binding.exchange == CANARY),
    )
    async with quiet(), AsyncExitStack() as stack:
        management = await stack.enter_async_context(Management.open(rabbit.management_url))
        await management.apply_policies(canary)
        admin = AmqpBus(rabbit.amqp_url)
        stack.push_async_callback(admin.close)
        await admin.open()
        await admin.declare(canary + work(n))
        hosts = [await stack.enter_async_context(TcpProxy.to_url(rabbit.amqp_url, HostLink())) for _ in range(count)]
        addresses = ",".join(f"127.0.0.1:{host.port}" for host in hosts)
        yield ProxyCluster(hosts, rabbit.amqp_url.replace(f"127.0.0.1:{rabbit.port}", addresses), admin, stack)


async def assert_moves(cluster: ProxyCluster, bus: AmqpBus, isolated: TcpProxy) -> None:
    await eventually(lambda: not bus.is_open, "the client leaves")
    assert await bus.wait_lost() == Mentions("isolated", isolated.port)
    await bus.open()
    assert await cluster.current() is not isolated


async def test_idle_client_leaves_isolated_host(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n, 3) as cluster:
        bus = await cluster.connect()
        host = await cluster.current()
        host.link.is_isolated = True
        await assert_moves(cluster, bus, host)
        await send(bus, n, b"after")


async def test_site_user_may_detect_isolation(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster, Management.open(rabbit.management_url) as management:
        await management.put_site_user("north", "secret")
        bus = await cluster.connect(url=f"amqp://{site_login('north')}:secret@{cluster.url.rpartition('@')[2]}")
        host = await cluster.current()
        host.link.is_isolated = True
        await assert_moves(cluster, bus, host)


async def test_metered_client_tests_its_host_only_after_a_timeout(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        bus = await cluster.connect(replace(FAST, is_metered=True))
        host = await cluster.current()
        await anyio.sleep(10 * FAST.canary_interval_s)
        assert host.link.confirms == 1
        host.link.is_isolated = True
        await failing(bus.publish(n("x"), "k", Message(b"1"), timeout=0.1))
        await assert_moves(cluster, bus, host)


async def test_login_skips_isolated_host(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        bus = await cluster.connect(DEFAULT_TIMINGS)
        host = await cluster.current()
        await bus.close()
        host.link.is_isolated = True
        await bus.open()  # This tries the same host first.
        assert await cluster.current() is not host


async def test_client_connects_and_stays_if_no_host_confirms(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        for host in cluster.hosts:
            host.link.is_isolated = True
        bus = await cluster.connect()
        logins = cluster.logins
        await eventually(lambda: cluster.logins >= logins + 3, "the client has searched repeatedly")
        assert bus.is_open


async def test_periodic_check_declares_nothing_while_no_host_confirms(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        bus = await cluster.connect()
        declaration = Declaration(bus, work(n), RestorationReporter(None, lambda event: None), is_shared=False)
        await declaration.declare()
        await cluster.admin.delete(work(n).queues[0].name)
        for host in cluster.hosts:
            host.link.is_isolated = True
        await declaration.check()
        assert await cluster.admin.check(work(n))

        for host in cluster.hosts:
            host.link.is_isolated = False
        await declaration.check()
        assert not await cluster.admin.check(work(n))


@pytest.mark.slow
async def test_alarm_causes_no_logins(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        before = await cluster.connect()
        await send(before, n, b"before")
        await rabbit.ctl("eval", "rabbit_alarm:set_alarm({{resource_limit, disk, node()}, []}).")
        try:
            await eventually(lambda: before.is_blocked)
            logins = cluster.logins
            during = await cluster.connect(DEFAULT_TIMINGS)
            await anyio.sleep(SEARCH_S)
            assert cluster.logins == logins + 2
        finally:
            await rabbit.ctl("eval", "rabbit_alarm:clear_alarm({resource_limit, disk, node()}).")
        await send(before, n, b"after")
        await send(during, n, b"after")


async def test_slow_upload_causes_no_logins(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        bus = await cluster.connect()
        host = await cluster.current()
        logins = cluster.logins
        host.link.mbit_s = 2
        await send(bus, n, bytes(1_000_000))  # This takes 4 s.
        assert cluster.logins == logins


@pytest.mark.slow
async def test_client_stays_if_one_queue_stalls_its_whole_connection(rabbit: RabbitMQ, n: Names):
    """Flow control stops the broker from reading the connection, so its canaries are stuck too."""
    name = f'rabbit_misc:r(<<"{VHOST}">>, queue, <<"{n("q")}">>)'
    leader = f"amqqueue:get_pid(element(2, rabbit_amqqueue:lookup({name})))"

    async def publish() -> None:
        with suppress(BusUnavailable):
            await bus.publish(n("x"), "k", Message(b"1"), timeout=60)

    async with cluster_of(rabbit, n) as cluster, anyio.create_task_group() as publishers:
        bus = await cluster.connect()
        await send(bus, n, b"before")
        logins = cluster.logins
        await rabbit.ctl("eval", f"sys:suspend({leader}).")
        try:
            for _ in range(2000):
                publishers.start_soon(publish)
            await eventually(lambda: cluster.logins > logins + 2 or not bus.is_open, "a second search starts")
            assert bus.is_open
        finally:
            await rabbit.ctl("eval", f"sys:resume({leader}).")


async def test_single_host_receives_no_canaries(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n, 1) as cluster:
        await cluster.connect()
        await anyio.sleep(10 * FAST.canary_interval_s)
        assert cluster.hosts[0].link.confirms == 0


async def test_canaries_are_discarded(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        await cluster.connect()
        host = await cluster.current()
        await eventually(lambda: host.link.confirms > 5)
        assert (await cluster.admin.inspect(CANARY_QUEUE)).ready == 0


async def test_client_works_without_the_canary_queue(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n) as cluster:
        await cluster.admin.delete(CANARY_QUEUE)
        bus = await cluster.connect(DEFAULT_TIMINGS)
        await send(bus, n, b"1")
        assert cluster.logins == 2


async def test_host_check_distinguishes_isolated_from_unreachable(rabbit: RabbitMQ, n: Names):
    async with cluster_of(rabbit, n, 3) as cluster:
        cluster.hosts[1].link.is_isolated = True
        cluster.hosts[2].refusing = True
        states = await check_hosts(parse_hosts(cluster.url), "test", 3)
        assert [states[f"127.0.0.1:{host.port}"] for host in cluster.hosts] == ["confirming", "silent", "unreachable"]
