"""Choose the broker for a service, and open the clients that the service needs."""

import logging
import os
from collections.abc import AsyncGenerator, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from fogactors.core import Events
from fogactors.errors import BusError, BusUnavailable, StoreError, StoreUnavailable, TopologyMismatch
from fogactors.features.messaging.groups import OwnGroups
from fogactors.features.messaging.session import Session
from fogactors.logs.events import Log
from fogactors.runtime.config.settings import Settings, load, with_urls
from fogactors.runtime.connect import connect, create_submitter, open_session, routes_of
from fogactors.runtime.discovery import NO_BROKER, attach, find, find_program_config, remember, with_instance
from fogactors.service.client.direct import DirectClient, client_class
from fogactors.service.connection import current_host, remote_hosts
from fogactors.service.isolation import check_instance, check_isolation, is_isolated
from fogactors.service.nodes import Node
from fogactors.store import Store
from fogactors.store.results import RESULT_PREFIX
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.resources import opened
from fogactors.tasks.define.routes import TaskRoutes
lazy from fogactors.features.schedules.manage import ScheduleClient
lazy from fogactors.roles.registry import WORK
lazy from fogactors.runtime.program import Program
lazy from fogactors.service.background import BackgroundJob
lazy from fogactors.service.in_process import report_unfinished
lazy from fogactors.service.service import Service
lazy from fogactors.service.worker import serve, workload_of
lazy from fogactors.tasks.run.devices import Devices
lazy from fogactors.wire.monitoring import DeviceUsage

_log: Final = logging.getLogger("fogactors.service")


async def settings_of(service: Service, *, waits: bool = True) -> Settings:
    """Return the settings that a service connects with. See `discover` for `waits` and for the errors."""
    host = current_host.get() or next(iter(remote_hosts), None)
    if host is not None and service in host.services:
        return host.settings
    if host is not None and host.settings.uplink.token and host.settings.uses_up and service.url is None:
        return host.settings  # An edge site forwards the tasks of all other services.
    env = with_urls(os.environ, bus=service.url, store=service.store)
    config = find_program_config(service.internals.origin) if host is None else host.config
    settings = await discover(service, load(config, env, default_ok=True), waits=waits)
    if host is not None and settings.is_unconfigured:
        return host.settings
    return settings


async def discover(service: Service, settings: Settings, *, waits: bool = True) -> Settings:
    """Return settings that point to the service's `fogactors up` instance, if it exists and no broker is configured.

    Raises:
        BusUnavailable: The instance is not running. If `waits` is true, it has `[bus] boot_wait_s` to start.
        ConfigError: The instance belongs to another user, or a test would use the servers in `actors.toml`.
    """
    if is_isolated():
        check_isolation(service.internals.title, settings)
    elif not settings.is_unconfigured:
        remember(service.name, settings.bus.url)
    elif path := find(service.name, service.internals.origin):
        check_instance(service.internals.title, path)
        wait_s = settings.bus.boot_wait_s if waits else 0.0
        instance = await attach(path, service.name, wait_s, service.internals.origin)
        host = current_host.get()
        if host is not None and host.settings.bus.url == instance.url:
            return host.settings
        return with_instance(settings, instance.url)
    return settings


def require_broker(service: Service, settings: Settings) -> None:
    """Raise `BusUnavailable` if the settings that `discover` returned specify neither a broker nor `memory://`."""
    if not settings.is_unconfigured:
        return
    title = service.internals.title
    if is_isolated():
        raise BusUnavailable(
            f"a test is connecting {title} without a broker; use its testing() method, or set FOGACTORS_URL=memory://"
        )
    raise BusUnavailable(f"{title} cannot connect: {NO_BROKER}")


async def probe_broker(service: Service, timeout_s: float) -> None:
    """Make one attempt to connect to a service's broker. Raises `BusUnavailable` and `AccessRefused`."""
    settings = await settings_of(service, waits=False)
    if not settings.bus.is_embedded:
        async with connect(settings, f"{service.name}-probe") as clients:
            await clients.open_bus(timeout_s)


@asynccontextmanager
async def open_link(service: Service) -> AsyncGenerator[DirectClient]:
    """Connect a service. If its URL is `memory://`, run an embedded broker and the workers in this process.

    Raises:
        BusUnavailable: The broker is unreachable, or there is none.
    """
    settings = await settings_of(service)
    host = current_host.get()
    is_hosted = host is not None and settings is host.settings
    if not is_hosted:
        require_broker(service, settings)

    is_in_process = settings.bus.is_embedded and not is_hosted
    opener = _open_in_process if is_in_process else _open_clients
    async with opener(service, settings) as client:
        is_client_of_up = settings.uses_up and not is_hosted and not client.is_forwarded
        if is_client_of_up and service.internals.registry.names():
            await _warn_without_worker(client, routes_of(settings, service.name))
        yield client


def _open_clients(
    service: Service, settings: Settings, program: Program | None = None
) -> AbstractAsyncContextManager[DirectClient]:
    has_tasks = bool(service.internals.registry.names())
    has_actors = bool(service.internals.actor_types)
    subscriptions = [(handler.group, handler.pattern) for handler in service.internals.event_handlers]
    return open_client(
        settings,
        service.name,
        has_tasks=has_tasks,
        has_actors=has_actors,
        subscriptions=subscriptions,
        registry=service.internals.registry,
        program=program,
    )


@asynccontextmanager
async def open_client(
    settings: Settings,
    name: str,
    *,
    has_tasks: bool,
    has_actors: bool,
    subscriptions: Iterable[tuple[str, str]] = (),
    registry: Registry | None = None,
    program: Program | None = None,
) -> AsyncGenerator[DirectClient]:
    """Connect to the servers in `settings`, and yield the client for the named service.

    If a program is given, the client shares its store client, its actor system and its clock.
    """
    opening = program.open_session(name) if program else open_session(settings, name)
    store = program.clients.store if program else None
    now = program.test_clock if program else None
    async with connect(settings, name, store=store) as clients, opening as session, AsyncExitStack() as stack:
        if settings.uses_up:  # Fail early if the URL points to RabbitMQ, which does not provide a store.
            with suppress(StoreUnavailable):
                await clients.store.check_writable(RESULT_PREFIX)
        if has_tasks:
            await _ensure_queues(session, clients.store, routes_of(settings, name))

        store = clients.store
        kind = await client_class(store, routes_of(settings, name))
        submitter = create_submitter(
            settings,
            session.bus,
            store,
            name,
            now=now,
            timings=session.timings,
            registry=registry,
            factory=kind.create_submitter,
        )
        await stack.enter_async_context(submitter)
        session.payloads = submitter.components.payloads

        client = kind(name, submitter, session, store, stack, hidden_arguments=settings.console.hide)
        if not client.is_forwarded:
            client.own_groups = OwnGroups(subscriptions)
        if has_actors:
            sender = await client.create_sender(settings, now)
            client.actors = await stack.enter_async_context(sender.open())
        yield client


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
async def _open_in_process(service: Service, settings: Settings) -> AsyncGenerator[DirectClient]:
    events = Events()
    Log().attach(events)
    async with (
        opened(service.internals.resources_on(Devices(settings.node.devices, is_simulated=True))),
        Program.start(settings, WORK, workload_of(service), events=events) as program,
        open_with_worker(service, program) as client,
    ):
        _log.warning("%s runs in memory and is not durable, because its URL is memory://", service.internals.title)
        yield client
        subscriptions = [(handler.group, handler.pattern) for handler in service.internals.event_handlers]
        await report_unfinished(program.clients, service.name, subscriptions)


@asynccontextmanager
async def open_with_worker(
    service: Service, program: Program, jobs: Iterable[BackgroundJob] | None = None
) -> AsyncGenerator[DirectClient]:
    """Connect a service to a program that has in-memory servers, and run the service there. See `serve` for `jobs`."""
    node = program.settings.node
    async with _open_clients(service, program.settings, program) as client, AsyncExitStack() as worker:
        client.drain = worker.aclose
        devices = tuple(DeviceUsage(kind, name) for kind, names in node.devices.items() for name in names)
        client.only_node = Node(node.name, node.labels, devices=devices)
        client.scheduler = ScheduleClient(client.store, program.test_clock)
        with service.internals.connection.pinned():
            await worker.enter_async_context(serve(service, program, jobs))
            yield client


async def _warn_without_worker(client: DirectClient, routes: TaskRoutes) -> None:
    with suppress(BusError, StoreError):
        for queue in routes.queues:
            if (await client.session.bus.inspect(queue)).consumers:
                return
        if any(node.is_site for node in await client.nodes(None)):  # A site does not consume from the tier queues.
            return
        _log.warning("service %s has no worker; its tasks stay queued until `fogactors worker` starts", routes.name)
