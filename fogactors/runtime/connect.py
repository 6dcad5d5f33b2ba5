"""Connect to the configured broker and store.

    async with connect(settings, "dlq") as clients:
        store = await clients.open_store()

The same code works with RabbitMQ and Redis, `fogactors up`, and the servers in `runtime.embedded`.
"""

import math
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import count
from typing import Final

import anyio
from msgspec.structs import replace

from fogactors.bus import Bus
from fogactors.bus.backlogs import QueueBacklog, rabbitmq_backlogs
from fogactors.bus.base import CONNECT_TIMEOUT_S
from fogactors.bus.connect import close_bus, create_bus
from fogactors.bus.hosts import default_management_urls, parse_hosts
from fogactors.core import ActorSystem, Backoff, Events
from fogactors.core.scopes import move_on_when
from fogactors.errors import (
    AccessRefused,
    BrokerUnsupported,
    BusUnavailable,
    ConfigError,
    StoppedAtBoot,
    StoreRejected,
    StoreUnavailable,
    StoreUnsupported,
    TopologyMismatch,
)
from fogactors.features.client import CLIENT_HOOKS
from fogactors.runtime.config.settings import Settings
from fogactors.store import Store
from fogactors.store.connect import close_store, create_store
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import Tiers
from fogactors.util.clock import loop_time
from fogactors.util.entropy import new_rng
from fogactors.util.latency import TIMEOUT_ROUND_TRIPS
from fogactors.util.timings import Timings
from fogactors.wire.secrets import hide_keys
from fogactors.wire.topology import Topology
from fogactors.wire.url import is_redis_url, parse_redis_url
lazy from fogactors.embedded.broker.registry import embedded_broker
lazy from fogactors.features.messaging.session import Session

_BOOT_BACKOFF: Final = Backoff(first_s=0.2, max_s=2.0, jitter=0.2)
_STORE_CHECK_S: Final = 2.0
"""The longest time for which an unavailable store delays startup, in seconds, not counting network latency."""


@asynccontextmanager
async def connect(
    settings: Settings, name: str, bus: Bus | None = None, store: Store | None = None
) -> AsyncGenerator[Clients]:
    """Provide broker and store clients, which are created on first use and closed on exit.

    Args:
        settings: The URLs, timeouts and limits.
        name: The connection name. The servers display it after the node name.
        bus: An existing broker client to use. It stays open.
        store: An existing store client to use. It stays open.
    """
    hide_keys(settings.console.hide)
    async with AsyncExitStack() as stack:
        yield Clients(settings, name, stack, bus, store)


@dataclass(eq=False, repr=False)
class Clients:
    """The broker and store clients that `connect` provides."""

    settings: Settings
    _name: str
    _stack: AsyncExitStack
    _bus: Bus | None
    _store: Store | None

    @property
    def bus(self) -> Bus:
        """The broker client. It stays disconnected until `open_bus` is called or a supervised broker link opens it."""
        if self._bus is None:
            self._bus = self.create_bus(self._name)
            self._stack.push_async_callback(close_bus, self._bus)
        return self._bus

    @property
    def store(self) -> Store:
        """The store client, which connects on its first request."""
        if self._store is None:
            settings = self.settings
            self._store = create_store(settings.store.url, f"{settings.node.name}-{self._name}", settings.timings)
            self._stack.push_async_callback(close_store, self._store)
        return self._store

    def create_bus(self, name: str) -> Bus:
        """Return an additional broker client, which the caller opens and closes."""
        bus = self.settings.bus
        if not bus.is_embedded:
            name = f"{self.settings.node.name}/{name}"
        return create_bus(bus.url, name, bus.max_body_bytes, self.settings.timings)

    async def read_backlogs(self) -> dict[str, QueueBacklog]:
        """Return the backlog of every queue on the broker. On RabbitMQ, this requires the management API.

        Raises:
            BusError: The management API is unavailable, or has rejected the login.
            ConfigError: The broker is `fogactors up` in another process, or the management URL is invalid.
        """
        bus = self.settings.bus
        if bus.is_embedded:
            depths = embedded_broker(bus.url).depths().values()
            return {depth.name: QueueBacklog(depth.ready, depth.unsettled, depth.stalled) for depth in depths}
        if self.settings.uses_up:
            raise ConfigError("only the reaper inside `fogactors up` can list its queues")
        urls = [bus.management_url] if bus.management_url else list(default_management_urls(bus.url).values())
        return await rabbitmq_backlogs(urls, parse_hosts(bus.url).vhost)

    async def open_bus(self, timeout: float | None = None) -> Bus:
        """Return the broker client, making one connection attempt if it is not already connected.

        Args:
            timeout: The timeout in seconds. Defaults to `[bus] boot_wait_s`. Values below one second are raised to one.

        Raises:
            BusUnavailable: The broker is unreachable.
            AccessRefused: The broker rejected the login.
        """
        if timeout is None:
            timeout = self.settings.bus.boot_wait_s
        try:
            await self.bus.open(timeout=max(1.0, timeout))
        except (BusUnavailable, AccessRefused) as error:
            if isinstance(error, BrokerUnsupported):
                raise
            if isinstance(error, AccessRefused):
                verb = "refused access"
            else:
                verb = "cannot be reached"
            raise type(error)(f"the broker ([bus] url) {verb}: {error}") from error
        return self.bus

    async def open_store(self, *, allow_unsafe: bool = False) -> Store:
        """Return the store client, after checking that the store is reachable and supported.

        Args:
            allow_unsafe: Whether to accept a replica or a server that may lose keys, in order to inspect it.

        Raises:
            StoreUnavailable: The store is unreachable.
            StoreRejected: The store rejected the login, or is not supported.
        """
        try:
            await self.store.check()
        except StoreUnsupported as error:
            if not (allow_unsafe and error.code in ("replica", "eviction", "persistence")):
                raise
            await self.store.read_clock()
        except StoreUnavailable as error:
            if not is_redis_url(self.settings.store.url):
                raise
            text = str(error)
            url = parse_redis_url(self.settings.store.url)
            if url.primary_name:  # The message already names the server that failed.
                raise StoreUnavailable(f"{text} ([store] url)") from error
            # redis-py reports the cause only in its message, along with class names and an errno.
            if "refused" in text or "Connect call failed" in text:
                cause = "refused the connection"
            else:
                cause = f"cannot be reached: {text.rpartition('Error: ')[2]}"
            raise StoreUnavailable(f"Redis at {url} {cause} ([store] url)") from error
        return self.store


def tiers_of(settings: Settings) -> Tiers:
    """Return the configured tiers."""
    return Tiers(settings.tiers)


def routes_of(settings: Settings, service: str = "") -> TaskRoutes:
    """Return the routes for a service's tasks, or for `@task` functions if no service is given."""
    return TaskRoutes(tiers_of(settings).names, service, service=service)


def create_submitter(
    settings: Settings,
    bus: Bus,
    store: Store,
    service: str = "",
    *,
    routes: TaskRoutes | None = None,
    now: Callable[[], datetime] | None = None,
    timings: Timings | None = None,
    registry: Registry | None = None,
    factory: Callable[..., Submitter] = Submitter,
) -> Submitter:
    """Return a `Submitter` for `routes`. They default to those of a service, or of `@task` functions."""
    return factory(
        bus,
        store,
        tiers_of(settings),
        CLIENT_HOOKS,
        routes=routes or routes_of(settings, service),
        publish_timeout_s=settings.bus.publish_timeout_s,
        max_time_limit_s=settings.bus.max_time_limit_s,
        max_body=settings.bus.max_body_bytes,
        payloads=settings.payloads,
        idempotency_ttl_s=settings.store.idempotency_ttl_s,
        result_ttl_s=settings.store.result_ttl_s,
        history=settings.history.retention_s > 0,
        now=now,
        timings=timings or settings.timings,
        registry=registry,
    )


async def wait_for_servers(
    clients: Clients, required: Topology, stop: anyio.Event | None = None, *, runs_scripts: bool = False
) -> None:
    """Wait until the required topology exists and neither the broker nor the store rejects the credentials.

    An unavailable store does not delay startup, because results are kept on the broker until it recovers. See
    `Store.check` for `runs_scripts`. The clients stay connected.

    Raises:
        BusUnavailable: The broker is unreachable after `[bus] boot_wait_s`.
        AccessRefused, StoreRejected: A server still rejects the login, or is unsupported, after `[bus] setup_wait_s`.
        TopologyMismatch: A queue or exchange has the wrong type, or is still missing after `[bus] setup_wait_s`.
        StoppedAtBoot: `stop` was set.
    """
    stop = stop or anyio.Event()
    async with move_on_when(stop.wait):
        await _poll_servers(clients, required, runs_scripts)
    if stop.is_set():
        raise StoppedAtBoot


async def _poll_servers(clients: Clients, required: Topology, runs_scripts: bool) -> None:
    settings = clients.settings
    started = loop_time()
    boot_wait_s = settings.bus.boot_wait_s
    for attempt in count():
        try:
            bus = await clients.open_bus(min(CONNECT_TIMEOUT_S, started + boot_wait_s - loop_time()))
            await _check_topology(bus, required)
            with suppress(StoreUnavailable):
                timeout_s = _STORE_CHECK_S + TIMEOUT_ROUND_TRIPS * bus.round_trip_s
                await clients.store.check(timeout_s, runs_scripts=runs_scripts, sends_values=runs_scripts)
            return
        except BusUnavailable as error:
            if loop_time() >= started + boot_wait_s:
                raise BusUnavailable(f"{error} (waited {boot_wait_s:g} s; see [bus] boot_wait_s)") from error
        except AccessRefused, StoreRejected, _TopologyIncomplete:  # Users and queues may not exist yet.
            if loop_time() >= started + settings.bus.setup_wait_s:
                raise
        await close_bus(clients.bus)
        await anyio.sleep(_BOOT_BACKOFF.delay(attempt, new_rng()))


async def wait_for_store(settings: Settings, store: Store, *, runs_scripts: bool) -> None:
    """Wait until the store is reachable, and check it. This completes the check that `wait_for_servers` may skip.

    Raises:
        StoreRejected: The store still rejects the login, or is still unsupported, after `[bus] setup_wait_s`.
    """
    deadline = math.inf
    for attempt in count():
        try:
            await store.check(runs_scripts=runs_scripts, sends_values=runs_scripts)
            return
        except StoreUnavailable:
            deadline = math.inf
        except StoreRejected:
            deadline = min(deadline, loop_time() + settings.bus.setup_wait_s)
            if loop_time() >= deadline:
                raise
        await anyio.sleep(_BOOT_BACKOFF.delay(attempt, new_rng()))


class _TopologyIncomplete(TopologyMismatch):
    """A queue or exchange is missing, but may be created soon."""


async def _check_topology(bus: Bus, required: Topology) -> None:
    missing = await bus.check(required)
    if missing:
        text = f"{missing[0]} is missing"
        if len(missing) > 1:
            text += f" (and {len(missing) - 1} more; `fogactors topology diff` lists them)"
        raise _TopologyIncomplete(f"{text}; run `fogactors topology apply`")

    try:
        # Everything already exists, so this call creates nothing. It is needed because a passive declare does not
        # verify queue and exchange types.
        with suppress(AccessRefused):  # Skip the check if the user lacks permission to declare.
            await bus.declare(replace(required, bindings=()))
    except TopologyMismatch as error:
        text = f"the broker has a different topology: {error}; `fogactors topology diff` lists all differences"
        raise TopologyMismatch(text) from error


def open_session(
    settings: Settings,
    name: str,
    actors: ActorSystem | None = None,
    timings: Timings | None = None,
    events: Events | None = None,
) -> AbstractAsyncContextManager[Session]:
    """Open a broker connection that reconnects automatically. See `Session.open`."""
    bus = settings.bus
    name = f"{settings.node.name}-{name}"
    timings = timings or settings.timings
    return Session.open(
        bus.url,
        name,
        timeout=bus.boot_wait_s,
        max_body=bus.max_body_bytes,
        events=events,
        timings=timings,
        actors=actors,
    )
