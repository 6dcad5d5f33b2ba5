"""The brokers that the contract suite runs against. To add one, add an entry to `BROKERS`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol
from urllib.parse import urlsplit

import anyio
import pytest

from fogactors.bus import MAX_BODY, Bus
from fogactors.bus.amqp import AmqpBus
from fogactors.bus.management import Management
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.broker.server import serve
from fogactors.wire import Topology
from tests.services import RabbitMQ, ServiceUnavailable, service_url, skip_or_fail
from tests.support.proxy import TcpProxy

from .support import Names


class World(Protocol):
    """A broker, with the operations that contract tests need beyond the `Bus` protocol.

    The broker must retry rejected dead letters within `DEADLINE_S`.
    """

    async def client(self, *, max_body: int | None = None) -> Bus:
        """Return a new connected client, which is closed when the world exits."""

    async def kill(self, bus: Bus) -> None:
        """Close a client's connection from the broker's side."""

    async def delete(self, queue: str) -> None:
        """Delete a queue without involving its consumers."""


@dataclass
class MemoryWorld:
    broker: MemoryBroker
    stack: AsyncExitStack

    async def client(self, *, max_body: int | None = None) -> Bus:
        bus = MemoryBus(self.broker) if max_body is None else MemoryBus(self.broker, max_body=max_body)
        await bus.open()
        self.stack.push_async_callback(bus.close)
        return bus

    async def kill(self, bus: Bus) -> None:
        assert isinstance(bus, MemoryBus)
        assert self.broker.kill_connection(bus.name) == 1

    async def delete(self, queue: str) -> None:
        self.broker.delete_queue(queue)


@asynccontextmanager
async def memory_world() -> AsyncIterator[World]:
    async with MemoryBroker(dead_letter_retry_s=0.05).running() as broker, AsyncExitStack() as stack:
        yield MemoryWorld(broker, stack)


class PoliciesFirst:
    """A bus whose `declare` sets the policies as well, as `topology apply` does."""

    def __init__(self, bus: AmqpBus, management: Management) -> None:
        self._bus = bus
        self._management = management

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    async def declare(self, topology: Topology) -> None:
        await self._management.apply_policies(topology)
        await self._bus.declare(topology)


@dataclass
class RabbitWorld:
    """A real RabbitMQ broker.

    Policies are set over HTTP. Each client uses AMQP through a separate proxy that can cut the connection.
    """

    url: str
    management: Management
    stack: AsyncExitStack
    proxies: dict[int, TcpProxy] = field(default_factory=dict)

    async def client(self, *, max_body: int | None = None) -> Bus:
        at = urlsplit(self.url)
        proxy = await self.stack.enter_async_context(TcpProxy.to(at.hostname, at.port))
        url = self.url.replace(f"{at.hostname}:{at.port}", f"127.0.0.1:{proxy.port}")
        bus = PoliciesFirst(AmqpBus(url, max_body=max_body or MAX_BODY), self.management)
        await bus.open()
        self.stack.push_async_callback(bus.close)
        self.proxies[id(bus)] = proxy
        return bus

    async def kill(self, bus: Bus) -> None:
        assert self.proxies[id(bus)].cut() == 2

    async def delete(self, queue: str) -> None:
        await self.management.delete_queue(queue)


@asynccontextmanager
async def rabbitmq_world() -> AsyncIterator[World]:
    url, http = service_url("FOGACTORS_TEST_AMQP_URL"), service_url("FOGACTORS_TEST_MANAGEMENT_URL")
    async with Management.open(http) as management, AsyncExitStack() as stack:
        yield RabbitWorld(url, management, stack)


@dataclass
class ServedWorld(MemoryWorld):
    """The embedded broker, accessed through its AMQP port as another process would."""

    url: str

    async def client(self, *, max_body: int | None = None) -> Bus:
        bus = DeclaredFirst(AmqpBus(self.url, max_body=max_body or MAX_BODY), self.broker)
        await bus.open()
        self.stack.push_async_callback(bus.close)
        return bus

    async def kill(self, bus: Bus) -> None:
        names = [f"{bus.name} ({purpose})" for purpose in ("publish", "consume")]
        assert [self.broker.kill_connection(name) for name in names] == [1, 1]


class DeclaredFirst:
    """A bus whose `declare` also sets policies, which the embedded broker accepts only from its owner."""

    def __init__(self, bus: AmqpBus, broker: MemoryBroker) -> None:
        self._bus = bus
        self._broker = broker

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    async def declare(self, topology: Topology) -> None:
        self._broker.declare(topology)
        await self._bus.declare(topology)


@asynccontextmanager
async def served_world() -> AsyncIterator[World]:
    async with (
        MemoryBroker(dead_letter_retry_s=0.05).running() as broker,
        serve(broker, password="secret") as (host, port),
        AsyncExitStack() as stack,
    ):
        yield ServedWorld(broker, stack, f"amqp://user:secret@{host}:{port}")


OpenWorld = Callable[[], AbstractAsyncContextManager[World]]
BROKERS: dict[str, OpenWorld] = {"memory": memory_world, "served": served_world, "rabbitmq": rabbitmq_world}


_REAL = pytest.param("rabbitmq", marks=[pytest.mark.services, pytest.mark.versions])


@pytest.fixture(params=["memory", "served", _REAL])
def open_world(request: pytest.FixtureRequest) -> OpenWorld:
    """Return a context manager for the test to enter, because a task group must not span a fixture's `yield`."""
    return BROKERS[request.param]


@pytest.fixture
def n() -> Names:
    return Names()


def _running(version: str) -> Iterator[RabbitMQ]:
    broker = RabbitMQ(version)
    try:
        anyio.run(broker.start)
    except ServiceUnavailable as error:
        skip_or_fail(error)
    yield broker
    anyio.run(broker.stop, 0)


@pytest.fixture(scope="session")
def rabbit() -> Iterator[RabbitMQ]:
    """A broker that tests may kill, block and reconfigure. Each test must leave it running."""
    yield from _running("4.3")


@pytest.fixture(scope="session")
def rabbit40() -> Iterator[RabbitMQ]:
    yield from _running("4.0")
