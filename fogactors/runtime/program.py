"""Assemble a process from its settings and a list of parts.

Workers, `fogactors up`, the roles, in-process mode, the test kit and the simulation all start with `Program.start`.
"""

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from random import Random
from typing import Any, Final

import anyio
from msgspec import structs

from fogactors.bus import Bus
from fogactors.bus.connect import close_bus
from fogactors.core import CANCEL_GRACE_S, ActorSystem, ChildSpec, Events, Ref, RemoveChild, StartChild
from fogactors.core.scopes import move_on_when
from fogactors.embedded.journal import Journal
from fogactors.errors import ActorError, BusError, ConfigError
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.features.schedules.scheduler import Scheduler, SchedulerActor
from fogactors.features.schedules.store import Definition
from fogactors.roles import background
from fogactors.roles.base import RoleContext, WorkerPart, with_link
from fogactors.roles.health import OK, Health, store_watch
from fogactors.roles.metrics.reports import MetricsServer, Reports
from fogactors.roles.registry import ROLES, ROOT, up_tree
from fogactors.roles.tier_executor import tree as executor_tree
from fogactors.runtime.config.check import overlong
from fogactors.runtime.config.cluster import broker_definitions
from fogactors.runtime.config.container import capacity_of
from fogactors.runtime.config.settings import Settings, updated
from fogactors.runtime.config.topology import topology_of
from fogactors.runtime.connect import (
    Clients,
    connect,
    create_submitter,
    open_session,
    routes_of,
    tiers_of,
    wait_for_servers,
)
from fogactors.runtime.embedded import embedded_servers
from fogactors.store import Store
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.define.registry import Registry, default_registry
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.run.capacity import Budget
from fogactors.tasks.run.devices import Devices
from fogactors.tasks.run.process.pool import IdleLimit, ProcessPool
from fogactors.tasks.worker import EXECUTOR
from fogactors.wire import Topology
from fogactors.wire.access import ACCESS_ROLES, AccessRole
from fogactors.wire.permissions import topology_for_roles
lazy from fogactors.features.messaging.session import Session
lazy from fogactors.runtime.observe.metrics import serve_metrics

START_S: Final = 30.0
"""The timeout in seconds for starting one executor."""
DECLARE_CONNECT_S: Final = 1.0
"""The timeout in seconds for the connection on which `Program.serve` declares a service's queues."""


type Part = str | Callable[[Program], AbstractAsyncContextManager[object]]
"""The name of a role, or a function that returns a context manager to enter once the roles have started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The tasks that a program runs.

    Attributes:
        tiers: The size of each executor, as a tier name. An empty name stands for the size of the machine.
        registry: The task definitions.
        service: The service that owns them. If it is empty, the executors consume the tiers' own queues.
        has_actors: Whether any service has durable actors. The process then reports metrics even without tasks.
        added_later: The names of the services whose executors `Program.serve` will add.
        needs: The roles whose queues and exchanges must exist before startup. Defaults to the program's roles.
        share: The process's part in a worker with several processes.
    """

    tiers: tuple[str, ...] = ("",)
    registry: Registry = default_registry
    service: str = ""
    has_actors: bool = False
    added_later: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    share: WorkerPart | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Overrides:
    """The changes that the test kit makes to a program. It also runs the servers, and decides when schedules run.

    Attributes:
        context: A function that adds the clock and the fault wrappers to the context of the roles.
        now: The test's clock.
        actor_host: The `HostConfig` fields to replace.
        rng: The source of restart jitter.
    """

    context: Callable[[RoleContext], RoleContext]
    now: Callable[[], datetime]
    actor_host: Mapping[str, Any]
    rng: Random


@dataclass(slots=True)
class Program:
    """A running program, whose parts share one store client and one actor system. Create one with `start`."""

    settings: Settings
    system: ActorSystem
    context: RoleContext
    clients: Clients
    tiers: tuple[str, ...]
    overrides: Overrides | None
    _stop: anyio.Event
    _draining: anyio.Lock = field(default_factory=anyio.Lock)
    _drain_started: anyio.Event = field(default_factory=anyio.Event)

    @classmethod
    @asynccontextmanager
    async def start(
        cls,
        settings: Settings,
        parts: Sequence[Part],
        work: Workload = Workload(),
        *,
        events: Events | None = None,
        request_stop: Callable[[], None] = lambda: None,
        stop: anyio.Event | None = None,
        health: Health | None = None,
        journal: Journal | None = None,
        is_shared: bool = False,
        overrides: Overrides | None = None,
    ) -> AsyncGenerator[Program]:
        """Import the task modules, connect, and run the parts until the `with` block exits.

        The roles start first, and then the other parts in order. On exit, the executors drain before any part stops.

        Args:
            request_stop: Called by the `drain` command.
            stop: An event that cancels the waits for the broker and for the executors.
            health: The health checks reported to probes, if any.
            journal: The journal in which the embedded broker and store persist their data.
            is_shared: Whether other processes can use the embedded broker.

        Raises:
            ConfigError: The configuration is invalid, for example because a task's time limit is too long.
            StartFailed, RestartIntensityExceeded: The tree failed. Errors from `wait_for_servers` also propagate.
        """
        roles = tuple(part for part in parts if isinstance(part, str))
        runs_servers = settings.bus.is_embedded and overrides is None
        is_alone = runs_servers and not is_shared
        if is_alone:
            # Only this process uses the broker, so no other executor could run an unknown task. Fail unknown tasks
            # immediately, and disable the task history.
            settings = updated(settings, {"tasks.unknown_for_s": 0.0, "history.retention_s": 0.0})
        if journal is not None:
            settings = structs.replace(settings, history=settings.history.fit_to_disk(journal.path.parent))
        modules = () if work.service else settings.tasks.modules
        work.registry.import_modules(modules)  # This also resolves the types of the tasks that are already imported.
        _check_time_limits(settings, work.registry)

        must_wait = needs_servers(roles) and not settings.bus.is_embedded
        async with AsyncExitStack() as stack:
            if runs_servers:
                await stack.enter_async_context(embedded_servers(settings, journal, is_shared=is_shared))
            clients = await stack.enter_async_context(connect(settings, "roles"))
            if must_wait:
                required = _required_topology(settings, work.needs or roles, work.tiers)
                await wait_for_servers(clients, required, stop, runs_scripts=runs_scripts(roles))

            context = role_context(clients, work, request_stop, health, is_alone=is_alone)
            if overrides is not None:
                context = overrides.context(context)
            rng = overrides.rng if overrides else None
            system = await stack.enter_async_context(ActorSystem(events=events, rng=rng))
            if health is not None and settings.probe.port:
                await system.start(store_watch(context.store, health, timings=context.timings))
            await system.start(up_tree(context, roles, work.tiers, work.added_later))
            if must_wait:  # This client has kept the shared connections open, so that the roles need not log in again.
                await close_bus(clients.bus)

            program = cls(settings, system, context, clients, work.tiers, overrides, stop or anyio.Event())
            context.health.program = OK
            for part in parts:
                if not isinstance(part, str):
                    await stack.enter_async_context(part(program))
            yield program
            await program.drain()

    async def serve(self, service: str, registry: Registry, schedules: Mapping[str, Definition]) -> None:
        """Declare a service's queues, and start its scheduler and any executors that `start` has not already started.

        Raises:
            ConfigError: The time limit of one of its tasks is too long.
        """
        context = self.context
        settings = self.settings
        root = self.system.ref(ROOT)
        _check_time_limits(settings, registry)

        # Declare the queues now instead of waiting for the executors, because submitters may lack permission to declare
        # them.
        with suppress(BusError):
            async with connect(settings, "declare") as clients:
                bus = await clients.open_bus(DECLARE_CONNECT_S)
                await bus.declare(routes_of(settings, service).topology or Topology())

        if service != context.service:
            configs = executor_configs(settings, context.store, service)
            context = replace(context, service=service, registry=registry, executor=configs)
            for tier in self.tiers:
                await root.ask(StartChild(executor_tree(context, tier)), timeout=START_S)

        if self.overrides is None:
            name = f"scheduler-{service}"
            bus = context.create_bus(name)
            actor = partial(SchedulerActor, self.create_scheduler(service, registry, schedules, bus))
            tree = with_link(context, name, bus, ChildSpec(id="scheduler", factory=actor))
            await root.ask(StartChild(tree), timeout=START_S)

    def create_scheduler(
        self, service: str, registry: Registry, schedules: Mapping[str, Definition], bus: Bus
    ) -> Scheduler:
        """Return the scheduler for a service, without starting it."""
        context = self.context
        return Scheduler(
            service=service,
            declared=schedules,
            registry=registry,
            store=context.store,
            client=ScheduleClient(context.store, self.test_clock),
            bus=bus,
            submitter=self._create_submitter(bus, service),
            emit=self.system.events.emit,
            time_limit_s=self.settings.tasks.time_limit_s,
            result_ttl_s=self.settings.store.result_ttl_s,
            is_draining=self._drain_started.is_set,
            timings=context.timings,
        )

    @property
    def test_clock(self) -> Callable[[], datetime] | None:
        """The clock that clients use instead of the store's, if the test kit runs this program."""
        return self.overrides.now if self.overrides else None

    def open_session(self, name: str) -> AbstractAsyncContextManager[Session]:
        """Open a separate broker link, whose actors run in the program's actor system."""
        return open_session(self.settings, name, self.system, self.context.timings)

    async def wait_ready(self, service: str = "") -> None:
        """In a worker process, wait until a service's executor, if any, can run tasks, or until the program stops."""
        if ready := self.context.part.ready.get(service):
            async with move_on_when(self._stop.wait):
                await ready.wait()

    async def drain(self) -> None:
        """Stop the background jobs, which may create tasks, and then drain all executors concurrently.

        A supervisor stops its children one at a time, so shutdown would otherwise take the sum of their drain times.
        """

        async def stop(supervisor: Ref[Any], timeout: float) -> None:
            with suppress(ActorError):  # The executor or its supervisor is already down, so there is nothing to drain.
                await supervisor.ask(RemoveChild(EXECUTOR), timeout)

        self.context.health.program = "stopping"
        self._drain_started.set()
        async with self._draining, anyio.create_task_group() as drains:
            await background.stop_all(self.system)
            for path, spec in self.executors().items():
                drains.start_soon(stop, self.system.ref(path), spec.shutdown_s + CANCEL_GRACE_S)

    def executors(self) -> dict[str, ChildSpec]:
        """Return the specs of the executors, by the path of their supervisor."""
        specs: dict[str, ChildSpec] = {}
        for path, supervisor in self.system.supervisors.items():
            for child in supervisor.children.values():
                if isinstance(child.spec, ChildSpec) and child.spec.id == EXECUTOR:
                    specs[path] = child.spec
        return specs

    @asynccontextmanager
    async def submitter(self, bus: Bus | None = None) -> AsyncGenerator[Submitter]:
        """Provide a submitter with a supervised link for `bus`, or for a new broker client."""
        bus = bus or self.clients.create_bus("submitter")
        link = await self.system.start(with_link(self.context, "submitter", bus))
        try:
            async with self._create_submitter(bus, self.context.service) as submitter:
                yield submitter
        finally:
            with anyio.CancelScope(shield=True):  # This wait is bounded by the broker link's shutdown timeout.
                await self.system.stop(link)

    def _create_submitter(self, bus: Bus, service: str) -> Submitter:
        timings = self.context.timings
        return create_submitter(self.settings, bus, self.clients.store, service, now=self.test_clock, timings=timings)


def _check_time_limits(settings: Settings, registry: Registry) -> None:
    """Raise `ConfigError` if a task's time limit is too long."""
    for finding in overlong(settings, registry):
        raise ConfigError(finding.text)


def runs_broker(roles: tuple[str, ...]) -> bool:
    """Return whether any of these roles runs a RabbitMQ node."""
    return any(ROLES[role].runs_broker for role in roles)


def needs_servers(roles: tuple[str, ...]) -> bool:
    """Return whether a process with these roles cannot run without a usable broker and store."""
    return all(ROLES[role].needs_servers for role in roles)


def runs_scripts(roles: tuple[str, ...]) -> bool:
    """Return whether any of these roles records results, and therefore cannot work without store scripts."""
    return "tier-executor" in roles or "dlq-reaper" in roles


def _required_topology(settings: Settings, roles: tuple[str, ...], sizes: tuple[str, ...]) -> Topology:
    """Return the queues and exchanges that the given roles use and are permitted to inspect.

    If no roles are given, the `submitter` role is assumed.
    """
    needed: list[AccessRole] = [role for role in ACCESS_ROLES if role in roles]
    if not needed:
        needed = ["submitter"]
    elif "heartbeat" in needed:
        needed.remove("heartbeat")  # This role uses the broker only to reply to commands, which is optional.
    tiers = tiers_of(settings).names
    served = sizes if all(sizes) else tiers
    return topology_for_roles(topology_of(settings), needed, tiers, served)


def role_context(
    clients: Clients,
    work: Workload = Workload(),
    request_stop: Callable[[], None] = lambda: None,
    health: Health | None = None,
    *,
    is_alone: bool = False,
) -> RoleContext:
    """Build the context for the roles from the settings. `is_alone` means that no other worker can join."""
    settings = clients.settings
    store = clients.store
    tasks = settings.tasks
    share = work.share or WorkerPart()
    size = capacity_of(settings, next(iter(work.tiers), "")).size

    def create_pool(size: int, idle_limit: IdleLimit) -> ProcessPool:
        return ProcessPool(size, idle_limit, recycle_after=tasks.recycle_after, start_s=tasks.process_start_timeout_s)

    def serve(reports: Reports) -> MetricsServer:
        return serve_metrics(settings.metrics.host, settings.metrics.port, reports)

    return RoleContext(
        node=settings.node.name,
        service=work.service,
        has_actors=work.has_actors,
        labels=settings.node.labels,
        tiers=tiers_of(settings),
        registry=work.registry,
        store=store,
        now=store.clock.now,
        create_bus=clients.create_bus,
        read_backlogs=clients.read_backlogs,
        create_pool=create_pool,
        executor=executor_configs(settings, store, work.service, is_alone=is_alone),
        timings=settings.timings,
        heartbeat=settings.heartbeat,
        dlq=settings.dlq,
        history=settings.history,
        metrics=settings.metrics,
        serve_metrics=serve,
        budget=share.budget or Budget(size),
        part=share,
        health=health or Health(dead_s=settings.heartbeat.loop_dead_s),
        request_stop=request_stop,
        cluster=settings.cluster,
        broker_url="" if settings.bus.is_embedded else settings.bus.url,
        definitions=lambda queues: broker_definitions(settings, queues=queues),
        topology=topology_of(settings),
    )


def executor_configs(
    settings: Settings, store: Store, service: str = "", *, is_alone: bool = False
) -> Callable[[str], ExecutorConfig]:
    """Return a function that builds a tier's executor configuration, for a service or for `@task` functions."""
    values = executor_settings(settings)
    return lambda tier: ExecutorConfig(
        node=settings.node.name,
        tier=tier,
        capacity=capacity_of(settings, tier),
        labels=settings.node.labels,
        devices=Devices(settings.node.devices, is_simulated=is_alone),
        is_dedicated=settings.node.dedicated and not is_alone,
        runs_everything=is_alone and bool(service),
        now=store.clock.now,
        routes=routes_of(settings, service),
        feed=not service and settings.executor.feed == "each",
        history=settings.history.retention_s > 0,
        timings=settings.timings,
        **values,
    )


def executor_settings(settings: Settings) -> dict[str, Any]:
    """Return the settings that have the same name and meaning as a field of `ExecutorConfig`."""
    names = {option.name for option in structs.fields(ExecutorConfig)} - {"feed"}
    tables = (settings.bus, settings.store, settings.tasks, settings.executor)
    values = {key: value for table in tables for key, value in structs.asdict(table).items() if key in names}
    return values | {"payloads": settings.payloads}
