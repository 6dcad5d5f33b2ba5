"""Run each guarantee against `fogactors up` and against RabbitMQ with Redis, with the workers in the test's process."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest

from fogactors import Service
from fogactors.core import Events
from fogactors.embedded.broker.registry import embedded_broker
from fogactors.embedded.journal import Journal
from fogactors.embedded.store.registry import embedded_store
from fogactors.features.deadletters.replay import replay_of
from fogactors.features.messaging import Session
from fogactors.runtime.config.settings import Settings, load, with_urls
from fogactors.runtime.embedded import embedded_servers
from fogactors.runtime.listen import Endpoint, listening
from fogactors.runtime.program import Program
from fogactors.service.worker import serve, workload_of
from fogactors.store import Store
from fogactors.store.connect import close_store, create_store
from fogactors.tasks.deadletter import from_delivery
from fogactors.tasks.define.resources import opened
from fogactors.testing import EventRecorder
from fogactors.util.clock import utc_now
from fogactors.wire.messages import DeadLetter
from fogactors.wire.topology import DLQ
from tests.store.conftest import harness, other, store
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

__all__ = ["harness", "other", "store"]  # fixtures


@dataclass
class System:
    """A broker and a store behind proxies. `store` and `session` bypass the proxies."""

    bus_proxy: TcpProxy
    store_proxy: TcpProxy
    urls: tuple[str, str]
    store: Store
    session: Session
    stack: AsyncExitStack
    events: Events
    recorder: EventRecorder

    def settings(self, **env: str) -> Settings:
        variables = {f"FOGACTORS_{name}": value for name, value in env.items()}
        return load(None, with_urls(os.environ, bus=self.urls[0], store=self.urls[1]) | variables, default_ok=True)

    async def connect(self, service: Service) -> None:
        """Connect a service for the rest of the test."""
        service.url, service.store = self.urls
        await self.stack.enter_async_context(service)

    @asynccontextmanager
    async def worker(self, service: Service, **env: str) -> AsyncGenerator[Program]:
        """Run a worker. Keyword arguments are environment variables without their `FOGACTORS_` prefix."""
        settings, roles = self.settings(**env), ("tier-executor",) if service.internals.registry.names() else ()
        async with (
            opened(service.internals.resources()),
            Program.start(settings, roles, workload_of(service), events=self.events) as program,
            serve(service, program),
        ):
            yield program

    async def run(self, service: Service, **env: str) -> Program:
        """Connect a service and run one worker for the rest of the test."""
        await self.connect(service)
        return await self.stack.enter_async_context(self.worker(service, **env))

    async def run_reaper(self) -> None:
        """Run `dlq-reaper` for the rest of the test. Results and flows need it after a store outage."""
        await self.stack.enter_async_context(Program.start(self.settings(), ("dlq-reaper",)))

    async def dead_letters(self, service: Service, count: int = 1) -> list[DeadLetter]:
        """Wait for a service's dead letters."""
        deliveries = []
        consumer = await self.session.bus.consume(DLQ, deliveries.append, prefetch=1000)

        def found() -> list[DeadLetter]:
            letters = (from_delivery(each, utc_now()) for each in deliveries)
            return [each for each in letters if service.name in (each.origin or "")]

        await eventually(lambda: len(found()) >= count, "the dead letters")
        await consumer.close()
        return found()

    async def replay(self, dead_letter: DeadLetter) -> None:
        replay = replay_of(dead_letter)
        await self.session.bus.publish(replay.exchange, replay.key, replay.message)

    @staticmethod
    def cut(proxy: TcpProxy) -> None:
        """Start an outage. Set `proxy.refusing = False` to end it."""
        proxy.refusing = True
        proxy.cut()


@asynccontextmanager
async def _up(directory: Path) -> AsyncGenerator[str]:
    """Serve a journaled broker and store on a port, as `fogactors up` does."""
    url = f"memory://{uuid4().hex[:8]}"
    settings = load(None, with_urls({}, bus=url, store=url), default_ok=True)
    async with (
        Journal.open(directory, sync="normal") as journal,
        embedded_servers(settings, journal),
        listening(embedded_broker(url), embedded_store(url), Endpoint(directory / "up.json", None, ""), []) as served,
    ):
        yield served


@pytest.fixture(params=["up", pytest.param("rabbitmq", marks=pytest.mark.services)])
def open_system(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[], AbstractAsyncContextManager[System]]:
    """Return a context manager factory. The test enters it, because a task group must not span a fixture's `yield`."""
    real = None if request.param == "up" else request.getfixturevalue("services")

    @asynccontextmanager
    async def open_system() -> AsyncGenerator[System]:
        async with AsyncExitStack() as stack:
            direct = (real.amqp_url, real.redis_url) if real else (await stack.enter_async_context(_up(tmp_path)),) * 2
            proxies = [await stack.enter_async_context(TcpProxy.to_url(url)) for url in direct]
            store = create_store(direct[1], "test")
            stack.push_async_callback(close_store, store)
            session = await stack.enter_async_context(Session.open(direct[0], "test"))
            events = Events()
            yield System(
                *proxies, tuple(each.url for each in proxies), store, session, stack, events, EventRecorder(events)
            )

    return open_system


@pytest.fixture
def shop() -> Service:
    """Return a service with a unique name, because tests share the store."""
    return Service(f"shop-{uuid4().hex[:8]}")
