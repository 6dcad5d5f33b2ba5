"""A broker and a store with fault injection, either embedded or RabbitMQ and Redis."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from urllib.parse import urlsplit
from uuid import uuid4

import pytest

from fogactors.bus.management import Management
from fogactors.embedded.broker import MemoryBroker
from fogactors.features.messaging import embedded_broker
from fogactors.wire import Queue, Topology
from tests.support.fog import Services, connected
from tests.support.proxy import TcpProxy


@dataclass
class MemoryBackend:
    """The embedded broker and store. Call its methods in the event loop that uses `url`."""

    url: str
    store: str

    @property
    def broker(self) -> MemoryBroker:
        return embedded_broker(self.url)

    async def limit(self, queue: Queue) -> None:
        """Declare a queue with its policy."""
        self.broker.declare(Topology(queues=(queue,)))

    def cut(self) -> int:
        """Reset all broker connections and return their number. New connections are accepted."""
        return self.broker.faults.drop_connections()

    def down(self) -> None:
        """Reset all broker connections, and refuse new ones until `up`."""
        self.broker.faults.down()

    def up(self) -> None:
        self.broker.faults.up()


@dataclass
class RabbitBackend:
    """RabbitMQ behind a proxy, and Redis. It has the same methods as `MemoryBackend`."""

    url: str
    store: str
    services: Services
    proxy: TcpProxy

    async def limit(self, queue: Queue) -> None:
        topology = Topology(queues=(queue,))
        async with Management.open(self.services.management_url, self.services.vhost) as management:
            await management.apply_policies(topology)
        async with connected(self.services) as bus:
            await bus.declare(topology)

    def cut(self) -> int:
        return self.proxy.cut()

    def down(self) -> None:
        self.proxy.refusing = True
        self.proxy.cut()

    def up(self) -> None:
        self.proxy.refusing = False


Backend = MemoryBackend | RabbitBackend
OpenBackend = Callable[[], AbstractAsyncContextManager[Backend]]


@asynccontextmanager
async def memory_backend() -> AsyncIterator[Backend]:
    url = f"memory://{uuid4().hex[:8]}"
    yield MemoryBackend(url, url)


@asynccontextmanager
async def rabbitmq_backend(services: Services) -> AsyncIterator[Backend]:
    address = urlsplit(services.amqp_url)
    async with TcpProxy.to(address.hostname or "", address.port or 0) as proxy:
        url = services.amqp_url.replace(services.address, f"127.0.0.1:{proxy.port}")
        yield RabbitBackend(url, services.redis_url, services, proxy)


@pytest.fixture(params=["memory", pytest.param("rabbitmq", marks=pytest.mark.services)])
def open_backend(request: pytest.FixtureRequest) -> OpenBackend:
    """Return a context manager factory. The test enters it, because a task group must not span a fixture's `yield`."""
    if request.param == "memory":
        return memory_backend
    return partial(rabbitmq_backend, request.getfixturevalue("services"))
