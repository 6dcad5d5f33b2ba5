"""Choose the broker for a service, and open the clients that the service needs."""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import anyio

from fogactors.bus.base import CONNECT_TIMEOUT_S
from fogactors.core import Events
from fogactors.edge.client import OffloadTracker, SiteSubmitter, UplinkStatus, is_forwarded, read_uplink
from fogactors.errors import (
    BusError,
    BusUnavailable,
    CallTimeout,
    ConfigError,
    StoreError,
    StoreUnavailable,
    TopologyMismatch,
    UsageError,
)
from fogactors.features import messaging
from fogactors.features.messaging.session import Connected, Session
from fogactors.runtime.config.settings import Settings, load, with_urls
from fogactors.runtime.connect import connect, create_submitter, open_session, routes_of
from fogactors.runtime.discovery import attach, find, remember, with_instance
from fogactors.service.connection import current_host, remote_hosts
from fogactors.service.isolation import check_instance, check_isolation, is_isolated
from fogactors.service.nodes import Node, live_nodes
from fogactors.store import Store
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.logs.events import Log
from fogactors.tasks.resources import opened
from fogactors.tasks.routes import TaskRoutes

if TYPE_CHECKING:
    from fogactors.features.actors.sender import Sender
    from fogactors.features.actors.turn import ActorSnapshot
    from fogactors.features.flows.submit import FlowSubmitter
    from fogactors.features.messaging.event import Event
    from fogactors.features.schedules.manage import ScheduleClient
    from fogactors.service.service import Service
    from fogactors.testing import Fog
    from fogactors.wire.messages import ActorMessage, ActorReply

C = TypeVar("C", bound=Connected)

_AT_CENTER: Final = "submit a central task that does this"
_log: Final = logging.getLogger("fogactors.service")


@dataclass
class Link:
    """The clients that a connected service uses to communicate with the broker and the store.

    Attributes:
        store: The store that holds the results and schedules.
        stack: The exit stack for the clients that are opened on first use.
        nodes: A function that lists the nodes that run the service's tasks and have the given label, if any.
        drain: A function that waits for the work running in this process, or `None` if the link has no workers.
        check: A function that raises an error if the link must not accept new work.
        central: The name of the service if it is reached through an edge site's uplink, and otherwise `None`.
        actors: The sender for the service's durable actors, if it has any.
    """

    submitter: Submitter
    session: Session
    store: Store
    stack: AsyncExitStack
    nodes: Callable[[str | None], Awaitable[list[Node]]]
    drain: Callable[[], Awaitable[None]] | None = None
    check: Callable[[], None] = lambda: None
    central: str | None = None
    actors: Sender | None = None
    _clients: dict[object, Any] = field(default_factory=dict[object, Any])
    _lock: anyio.Lock = field(default_factory=anyio.Lock)

    @cached_property
    def flows(self) -> FlowSubmitter:
        """The client for flows."""
        from fogactors.features.flows.submit import FlowSubmitter

        if self.central is None:
            return FlowSubmitter(self.submitter)
        from fogactors.edge.features import site_flows

        return cast("FlowSubmitter", site_flows(self.central, self.submitter))

    @cached_property
    def schedules(self) -> ScheduleClient:
        """The client for schedules."""
        from fogactors.features.schedules.manage import ScheduleClient

        if self.central is not None:
            raise UsageError(f"an edge site cannot use the central schedules of {self.central}; {_AT_CENTER}")
        return ScheduleClient(self.store)

    async def uplink(self) -> UplinkStatus | None:
        """Return the state of the uplink, if the store belongs to an edge site."""
        return await read_uplink(self.store)

    async def publish(self, source: str, event_type: str, data: Any, event_id: str | None = None) -> Event[Any]:
        """Publish an event. See `EventBus.publish`."""
        bus = await self._client(messaging.EventBus, source=source)
        return await bus.publish(event_type, data, event_id=event_id)

    async def call(self, function: str, request: Any, timeout: float, returns: Any) -> Any:
        """Call a remote function. See `RPCClient.call`."""
        kind = self._rpc_client
        client: messaging.RPCClient | None = self._clients.get(kind)
        if client is not None:
            return await client.call(function, request, timeout=timeout, returns=returns)
        with anyio.move_on_after(timeout):  # Opening the client counts toward the timeout.
            client = await self._client(kind)
            return await client.call(function, request, timeout=timeout, returns=returns)
        if client is None:
            raise BusUnavailable(f"call to {function}: the request could not be sent within {timeout:g} s")
        raise CallTimeout(f"call to {function}: no reply within {timeout:g} s; the handler may have run")

    @cached_property
    def _rpc_client(self) -> Callable[[Session], messaging.RPCClient]:
        if self.central is None:
            return messaging.RPCClient
        from fogactors.edge.features import SiteRPCClient

        return partial(SiteRPCClient, store=self.store)

    def send_to_actor(self, message: ActorMessage) -> Awaitable[ActorReply | None]:
        """Send a message to a durable actor. See `Sender.send`."""
        return self._sender(message.address).send(message)

    async def read_actor(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        """Return a durable actor's record. See `Sender.read`."""
        from fogactors.features.actors.store import MAYBE_LOST
        from fogactors.features.actors.turn import ActorSnapshot

        if self.central is None:
            return await self._sender(address).read(address, known, timeout_s)
        if known is not None:
            raise UsageError(f"an edge site cannot wait for the central actor {address}; ask it periodically instead")
        return ActorSnapshot(MAYBE_LOST, self.store.clock.now(), 0.0)  # A site may not read states, so it must ask.

    def _sender(self, address: str) -> Sender:
        if self.actors is None:
            raise ConfigError(f"actor {address} was defined after its service connected; import it earlier")
        return self.actors

    async def _client(self, kind: Callable[..., C], **options: Any) -> C:
        # Clients are opened on first use, because the broker user may lack permission for events or remote calls.
        async with self._lock:
            if kind not in self._clients:
                with anyio.move_on_after(CONNECT_TIMEOUT_S):
                    await self.session.bus.wait_open()
                self._clients[kind] = await self.stack.enter_async_context(kind(self.session, **options))
        return self._clients[kind]


async def settings_of(service: Service) -> Settings:
    """Return the settings that a service connects with. Raises the same errors as `discover`."""
    host = current_host.get() or next(iter(remote_hosts), None)
    if host is not None and service in host.services:
        return host.settings
    if host is not None and host.settings.uplink.token and host.settings.uses_up and service.url is None:
        return host.settings  # An edge site forwards the tasks of all other services.
    env = with_urls(os.environ, bus=service.url, store=service.store)
    config = None if host is None else host.config
    settings = await discover(service, load(config, env, default_ok=True))
    if host is not None and settings.is_unconfigured:
        return host.settings
    return settings


async def discover(service: Service, settings: Settings) -> Settings:
    """Return settings that point to the service's `fogactors up` instance, if it exists and no broker is configured.

    Raises:
        BusUnavailable: The instance did not start within `[bus] boot_wait_s`.
        ConfigError: The instance belongs to another user, or a test would use the servers in `actors.toml`.
    """
    if is_isolated():
        check_isolation(service.internals.title, settings)
    elif not settings.is_unconfigured:
        remember(service.name, settings.bus.url)
    elif path := find(service.name, service.internals.origin):
        check_instance(service.internals.title, path)
        instance = await attach(path, service.name, settings.bus.boot_wait_s, service.internals.origin)
        host = current_host.get()
        if host is not None and host.settings.bus.url == instance.url:
            return host.settings
        return with_instance(settings, instance.url)
    return settings


@asynccontextmanager
async def open_link(service: Service) -> AsyncGenerator[Link]:
    """Connect a service. If no broker is configured, run an embedded broker and the workers in this process."""
    settings = await settings_of(service)
    host = current_host.get()
    is_hosted = host is not None and settings is host.settings
    is_in_process = settings.bus.is_embedded and not is_hosted
    if is_in_process and service.internals.missing_broker:
        raise BusUnavailable(service.internals.missing_broker)

    opener = _open_in_process if is_in_process else _open_clients
    async with opener(service, settings) as link:
        is_client_of_up = settings.uses_up and not is_hosted and link.central is None
        if is_client_of_up and service.internals.registry.names():
            await _warn_without_worker(link, routes_of(settings, service.name))
        yield link


@asynccontextmanager
async def open_test_link(service: Service, fog: Fog, unknown_for_s: float) -> AsyncGenerator[Link]:
    """Connect a service to a test system, and run its event handlers, remote functions and actors there."""
    # A client does not need these modules.
    from fogactors.features.actors.sender import Sender
    from fogactors.service.actors import serve_actors
    from fogactors.service.worker import serve_messages
    from fogactors.testing.kit import NODE

    name = service.name or "default"
    store = fog.scheduler.store
    ttl_s = fog.settings.store.idempotency_ttl_s
    async with (
        Session.open(fog.url, name) as session,
        serve_messages(service, session, None, unknown_for_s),
        Sender(name, store, session.bus, fog.url, idempotency_ttl_s=ttl_s, now=fog.now).open() as sender,
        AsyncExitStack() as stack,
        AsyncExitStack() as worker,
    ):
        actors = serve_actors(
            service,
            fog.actors,
            session,
            store,
            node=NODE,
            labels=None,
            now=fog.now,
            budget=None,
            idempotency_ttl_s=ttl_s,
            unknown_for_s=unknown_for_s,
            skips_retry_delays=fog.skips_delays,
            wrap_turn=fog.failures.wrap,
        )
        await worker.enter_async_context(actors)

        async def drain() -> None:
            await fog.stop()
            await worker.aclose()

        session.payloads = fog.submitter.components.payloads
        link = Link(fog.submitter, session, store, stack, _only(Node(NODE)), drain, actors=sender)
        link.schedules = fog.scheduler.client
        with service.internals.connection.pinned():
            yield link


@asynccontextmanager
async def _open_clients(service: Service, settings: Settings) -> AsyncGenerator[Link]:
    name = service.name
    async with connect(settings, name) as clients, open_session(settings, name) as session, AsyncExitStack() as stack:
        if settings.uses_up:  # Fail early if the URL points to RabbitMQ, which does not provide a store.
            with suppress(StoreUnavailable):
                await clients.store.check_writable()
        if service.internals.registry.names():
            await _ensure_queues(session, clients.store, routes_of(settings, name))

        store = clients.store
        is_central = await is_forwarded(clients.store, routes_of(settings, name))
        factory = SiteSubmitter if is_central else partial(Submitter, tracker=OffloadTracker)
        submitter = create_submitter(settings, session.bus, store, name, factory=factory)
        await stack.enter_async_context(submitter)
        session.payloads = submitter.components.payloads

        nodes = partial(_reject_nodes, name) if is_central else partial(live_nodes, store, name)
        link = Link(submitter, session, store, stack, nodes, central=name if is_central else None)
        if service.internals.actor_types:
            from fogactors.features.actors.sender import Sender

            if is_central:
                from fogactors.edge.features import SiteSender as Sender

                await session.bus.declare(Sender.topology(name))
            location = settings.store.url, is_central
            sender = Sender(name, store, session.bus, location, settings.timings, settings.store.idempotency_ttl_s)
            link.actors = await stack.enter_async_context(sender.open())
        yield link


async def _reject_nodes(service: str, _: str | None) -> list[Node]:
    raise UsageError(f"an edge site cannot list the nodes of the central service {service}; {_AT_CENTER}")


async def _ensure_queues(session: Session, store: Store, routes: TaskRoutes) -> None:
    try:
        await session.ensure_queues(routes)
    except TopologyMismatch as error:
        # A service that runs only at edge sites has no tier queues, because it has no central worker.
        with suppress(StoreError):
            sites = await store.sites.read() if error.code == "no_queue" else {}
            if any(routes.service in site.runs for site in sites.values()):
                return
        raise


@asynccontextmanager
async def _open_in_process(service: Service, settings: Settings) -> AsyncGenerator[Link]:
    # A client does not need these modules.
    from fogactors.roles.registry import WORK
    from fogactors.runtime.program import Program
    from fogactors.service.in_process import Fallback, report_unfinished
    from fogactors.service.worker import serve

    internals = service.internals
    events = Events()
    Log().attach(events)
    async with (
        opened(internals.resources),
        Program.start(settings, WORK, registry=internals.registry, service=service.name, events=events) as program,
        _open_clients(service, program.settings) as link,
        AsyncExitStack() as worker,
    ):

        async def drain() -> None:
            await worker.aclose()
            subscriptions = [(handler.group, handler.pattern) for handler in internals.event_handlers]
            await report_unfinished(program.clients, service.name, subscriptions)

        link.drain = drain
        link.nodes = _only(Node(settings.node.name, settings.node.labels))
        if settings.is_unconfigured and not is_isolated():
            link.check = Fallback(service.name, internals.origin).check
        _log.warning("%s runs in memory and is not durable; use `fogactors up` to keep its work", internals.title)
        with internals.connection.pinned():
            await worker.enter_async_context(serve(service, program, store=None))
            yield link


def _only(node: Node) -> Callable[[str | None], Awaitable[list[Node]]]:
    """Return a `Link.nodes` function for an in-process system. The function returns `node` for every label."""

    async def nodes(_: str | None) -> list[Node]:
        return [node]

    return nodes


async def _warn_without_worker(link: Link, routes: TaskRoutes) -> None:
    with suppress(BusError, StoreError):
        for queue in routes.queues:
            if (await link.session.bus.inspect(queue)).consumers:
                return
        if any(node.is_site for node in await link.nodes(None)):  # A site does not consume from the tier queues.
            return
        _log.warning("service %s has no worker; its tasks stay queued until `fogactors worker` starts", routes.name)
