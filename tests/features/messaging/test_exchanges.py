"""Events and calls over exchanges and queues that the application declares, on both brokers."""

from __future__ import annotations

from typing import Any

import pytest

from fogactors.errors import BusError, NoSuchService
from fogactors.features.messaging import Event, EventBus, RPCClient, RPCServer, Session
from fogactors.wire import Binding, Exchange, Queue, Topology
from tests.support.backend import Backend, OpenBackend

from .support import Got, word

pytestmark = pytest.mark.asyncio


async def declare(backend: Backend, topology: Topology) -> None:
    async with Session.open(backend.url, "declares") as session:
        await session.bus.declare(topology)


@pytest.mark.slow_on_servers
async def test_declared_queue_is_consumed_by_name(open_backend: OpenBackend):
    own = word()
    events, queue = f"{own}.events", f"{own}.audit"
    topology = Topology((Exchange(events, "topic"),), (Queue(queue),), (Binding(events, f"{own}.#", queue),))
    got = Got()
    async with open_backend() as backend:
        await declare(backend, topology)
        async with EventBus(backend.url, source="test", exchange=events) as bus:
            await bus.publish(f"{own}.a", {"n": 1})  # There is no consumer yet.
            await bus.subscribe("#", got.hear, queue=queue)
            await bus.subscribe(f"{own}.*", got.hear, group=own)
            await bus.publish(f"{own}.b", {"n": 2})
            kinds = sorted(event.event_type for event in await got.wait(3))
            assert kinds == [f"{own}.a", f"{own}.b", f"{own}.b"]
        async with EventBus(backend.url, source="test") as other:
            heard = Got()
            await other.subscribe(f"{own}.#", heard.hear)
            await tell(backend, events, f"{own}.elsewhere")
            await other.publish(f"{own}.here")
            assert [event.event_type for event in await heard.wait(1)] == [f"{own}.here"]


async def tell(backend: Backend, exchange: str, event_type: str) -> Event[Any]:
    async with EventBus(backend.url, source="test", exchange=exchange) as bus:
        return await bus.publish(event_type)


async def test_calls_use_exchange_configured_on_both_sides(open_backend: OpenBackend):
    own = word()
    calls, service = f"{own}.calls", f"{own}.add"

    async def add(a: int, b: int) -> int:
        return a + b

    async with open_backend() as backend:
        await declare(backend, Topology((Exchange(calls, "direct"),)))
        async with (
            RPCServer(backend.url, service, exchange=calls) as server,
            RPCClient(backend.url, exchange=calls) as client,
            RPCClient(backend.url) as elsewhere,
        ):
            server.register_handler(add)
            await server.start()
            assert await client.call(service, {"a": 2, "b": 3}, returns=int) == 5
            with pytest.raises(NoSuchService):
                await elsewhere.call(service, {"a": 2, "b": 3})


async def test_missing_exchange_fails_immediately(open_backend: OpenBackend):
    async with open_backend() as backend:
        with pytest.raises(BusError, match="nowhere"):
            async with RPCClient(backend.url, exchange="nowhere"):
                raise AssertionError("it opened")
        async with RPCServer(backend.url, f"{word()}.add", exchange="nowhere") as server:
            server.register_handler(repr)
            with pytest.raises(BusError, match="nowhere"):
                await server.start()
