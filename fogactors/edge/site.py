"""The supervision tree that connects `fogactors up` to a center.

uplink                     one_for_one
  forwarder                connects to the center and forwards the backlog
  monitor                  enforces the disk budget and reports problems
  heartbeat                lists the site in the center's `fogactors status`

`commands.py` runs the center's tasks in the site's worker processes.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

import anyio
from msgspec import Struct, structs

from fogactors.bus.connect import close_bus, sharing_connections
from fogactors.bus.embedded.registry import embedded_broker
from fogactors.bus.embedded.shovel import move
from fogactors.bus.link import OPEN_TIMEOUT_S
from fogactors.config.settings import center_settings
from fogactors.core import Actor, Backoff, ChildSpec, RemoveChild, StartChild, StopRequested, SupervisorSpec
from fogactors.core.scopes import background, move_on_when
from fogactors.edge.backlog import Backlog, Expired
from fogactors.edge.center import Center
from fogactors.edge.forwarder import Forwarder
from fogactors.edge.relay import Relay
from fogactors.edge.sender import UplinkSender
from fogactors.entropy import new_rng
from fogactors.errors import AccessRefused, ActorError, BusUnavailable, FogError, StoreError, Unroutable
from fogactors.journal import Journal
from fogactors.roles import ROOT, heartbeat
from fogactors.runtime.connect import Clients, connect
from fogactors.runtime.program import START_S, Program, role_context
from fogactors.store.embedded.protocol import UPLINK
from fogactors.store.embedded.registry import embedded_store
from fogactors.store.outage import monitor_of
from fogactors.wire.messages import UplinkReport

NAME: Final = "uplink"
SITE: Final = "site"
"""The role in the heartbeats that a site writes at the center."""
RECONNECT: Final = Backoff(first_s=0.1, max_s=10.0)
RETRY_LOGIN: Final = Backoff(first_s=1.0, max_s=60.0)
"""The backoff after a rejected login or certificate. Each such attempt costs a TLS handshake."""
STABLE_S: Final = 1.0
"""How long a connection must last to reset the reconnect backoff, in seconds."""
MONITOR_S: Final = 0.2
REPEAT_S: Final = 3600.0
"""The minimum number of seconds between warnings about one problem, so that a flapping link cannot flood the log."""
LASTING_S: Final = 60.0
"""The duration in seconds after which a problem is logged regardless of `REPEAT_S`."""


class UplinkProblem(Struct, frozen=True):
    """The site cannot forward some or all of its messages. `backlog` is the number of messages waiting."""

    error: str
    backlog: int

    level = "warning"
    logger = "fogactors.connection"


class UplinkHealthy(Struct, frozen=True):
    """The site is connected to the center, and no queue is paused."""

    backlog: int

    logger = "fogactors.connection"


class SiteWorkers(NamedTuple):
    """The worker processes of a site.

    Attributes:
        services: The names of the services that they run.
        instance: The ID in their heartbeats.
        problems: A function that returns why they cannot receive the center's tasks, by service.
    """

    services: tuple[str, ...] = ()
    instance: str = "site"
    problems: Callable[[], dict[str, str]] = dict


class Site:
    """The uplink of a running `fogactors up`. Create one with `Site.start`."""

    def __init__(self, program: Program, clients: Clients, backlog: Backlog, workers: SiteWorkers) -> None:
        self.program = program
        self.backlog = backlog
        self.center = Center(clients)
        self.sender = UplinkSender(backlog, program.clients, self.center, program.system.events)
        self.forwarder: Forwarder | None = None
        self._workers = workers
        self._store_monitor = monitor_of(clients.settings.store.url)
        self._store_monitor.is_muted = True
        # This context has separate health checks, because a site is ready even if its uplink is down.
        context = replace(role_context(clients), uplink=program.context.uplink, services=workers.services)
        self._context = replace(context, process=SITE, instance=workers.instance)

    @classmethod
    @asynccontextmanager
    async def start(cls, program: Program, journal: Journal, workers: SiteWorkers) -> AsyncGenerator[Site]:
        """Forward messages to the center until the `with` block exits. This method does not wait for a connection.

        Args:
            program: The program that runs the site's embedded broker and store.
            journal: The broker's journal.
            workers: The site's worker processes.
        """
        settings, center = program.settings, center_settings(program.settings)
        local, root = {*workers.services, *settings.uplink.local}, program.system.ref(ROOT)
        backlog = Backlog(embedded_broker(settings.bus.url), journal, settings.uplink, local)
        with sharing_connections(center.bus.url, f"{settings.node.name}/site", center.timings):
            async with connect(center, NAME) as clients:
                site = cls(program, clients, backlog, workers)
                relay = Relay(site.center, await program.clients.open_bus(), backlog.is_forwarded)
                tree, extensions = site._tree(), embedded_store(settings.store.url).extensions
                await root.ask(StartChild(tree), timeout=START_S)
                extensions[UPLINK] = relay.submit
                try:
                    async with background(relay.run):
                        yield site
                finally:
                    del extensions[UPLINK]
                    with anyio.CancelScope(shield=True), suppress(ActorError):
                        await root.ask(RemoveChild(NAME), timeout=settings.shutdown.timeout_s)

    def problems(self) -> Iterator[tuple[object, str]]:
        """Yield a `(key, description)` pair for each current problem. The key identifies the kind of problem."""
        if not self.center.bus.is_open:
            if (error := self.center.error) is not None:
                yield type(error), f"cannot connect to the center ([uplink] url): {error}"
            return
        if (error := self._store_monitor.error) is not None:
            yield type(error), _explain(error)
        for queue, error in self.forwarder.errors.items() if self.forwarder else ():
            yield type(error), f"{queue} is paused: {_explain(error)}"
        for service, error in self._workers.problems().items():
            fix = f"the site's user must be named {self._context.node}, like the site, and its services must include it"
            yield service, f"cannot receive the tasks of service {service} from the center; {fix}: {error}"

    def _tree(self) -> SupervisorSpec:
        children = (
            ChildSpec(id="forwarder", factory=lambda: ForwarderActor(self)),
            ChildSpec(id="monitor", factory=lambda: UplinkMonitor(self)),
            heartbeat.tree(self._context),
        )
        return SupervisorSpec(id=NAME, exceeded="pause", children=children)


class ForwarderActor(Actor[Any]):
    """The actor that owns the connection to the center, and runs a `Forwarder` on it.

    Unlike a `BusLink`, it does not exit when the connection fails, because being offline is a normal state for a site.
    """

    def __init__(self, site: Site) -> None:
        self._site = site

    async def run(self) -> None:
        failures, rng = 0, new_rng()
        async with move_on_when(self.ctx.wait_stop):
            while True:
                failures = 0 if await self._connect_and_forward() >= STABLE_S else failures + 1
                backoff = RETRY_LOGIN if isinstance(self._site.center.error, AccessRefused) else RECONNECT
                await anyio.sleep(backoff.delay(failures, rng))
        raise StopRequested

    async def _connect_and_forward(self) -> float:
        """Forward the backlog until the connection is lost, and return how many seconds the connection lasted."""
        site, center = self._site, self._site.center
        try:
            await center.bus.open(timeout=OPEN_TIMEOUT_S)
        except FogError as error:
            center.error = error
            return 0.0
        started, site.forwarder = self.ctx.now(), Forwarder(site.backlog, site.sender)
        try:
            async with background(site.forwarder.run):
                center.error = BusUnavailable(f"the connection was lost: {await center.bus.wait_lost()}")
        finally:
            await close_bus(center.bus)
        return self.ctx.now() - started


class UplinkMonitor(Actor[Any]):
    """The actor that enforces the disk budget, updates the uplink report for heartbeats, and logs problems."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._logged: set[object] | None = None
        """The problems logged since the uplink was last healthy, or `None` if nothing has been logged yet."""
        self._warned_at: dict[object, float] = {}
        self._started_at: dict[object, float] = {}
        self._overflows = 0

    async def run(self) -> None:
        async with move_on_when(self.ctx.wait_stop):
            while True:
                self._report()
                await self._site.backlog.sweep(self._expire)
                if batch := self._site.backlog.take_excess():
                    await move(batch, self._site.sender.drop)
                await anyio.sleep(0 if batch else MONITOR_S)
        raise StopRequested

    async def _expire(self, tasks: list[Expired]) -> None:
        await self._site.sender.expire(tasks)
        self._report()  # Sweeping a long backlog can take a minute.

    def _report(self) -> None:
        site, problems = self._site, dict(self._site.problems())
        site.backlog.shovels()  # Attach to new queues even while offline, so that they do not appear to be abandoned.
        error, is_connected = "; ".join(problems.values())[:1000], site.center.bus.is_open
        report = structs.replace(site.backlog.report(), is_connected=is_connected, error=error)
        site.program.context.uplink.report = report
        if disk_error := site.backlog.journal.last_error:
            problems["disk"] = f"new messages are rejected, because {disk_error}"
        if report.rejected + report.dropped > self._overflows:
            self._overflows = report.rejected + report.dropped
            effect = (
                "the oldest messages of the lowest priority are dropped"
                if report.dropped
                else "new messages are rejected"
            )
            problems["budget"] = f"the backlog has reached [uplink] budget_mb, so {effect}"
        self._log(problems, report)

    def _log(self, problems: dict[object, str], report: UplinkReport) -> None:
        now = self.ctx.now()
        self._started_at = {kind: self._started_at.get(kind, now) for kind in problems}
        for kind, text in problems.items():
            due = min(self._warned_at.get(kind, -math.inf) + REPEAT_S, self._started_at[kind] + LASTING_S)
            if kind not in (self._logged or ()) and now >= due:
                self._logged, self._warned_at[kind] = {kind, *(self._logged or ())}, now
                self.ctx.emit(UplinkProblem(text, report.messages))
        if report.is_connected and not problems and self._logged != set():
            self._logged = set()
            self.ctx.emit(UplinkHealthy(report.messages))


def _explain(error: FogError) -> str:
    match error:
        case Unroutable():
            return f"the center has no such queue; start a worker for the service there ({error})"
        case AccessRefused():
            return f'the site\'s user needs the role "site" ({error})'
        case StoreError():
            return f"a request to the central store ([uplink] store_url) failed: {error}"
        case _:
            return str(error)
