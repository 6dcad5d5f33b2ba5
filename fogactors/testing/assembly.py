"""Start the test kit: in-memory servers, and the production `Program` with a test clock and fault wrappers."""

import math
import os
import random
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final

import anyio
import anyio.lowlevel
from msgspec import structs

from fogactors.bus import Bus
from fogactors.core import Backoff, Events, Intensity
from fogactors.core.owner import OwnedTaskGroup
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.broker.idle import stays_idle
from fogactors.embedded.broker.registry import register_broker
from fogactors.embedded.store.registry import register_keyspace
from fogactors.features.deadletters.policy import DlqConfig
from fogactors.features.limits import store as limits
from fogactors.features.schedules.rules import RunSubmitted
from fogactors.features.schedules.store import Definition
from fogactors.logs.events import Log
from fogactors.roles.base import RoleContext
from fogactors.roles.config import HeartbeatConfig, MetricsConfig
from fogactors.roles.registry import ROLES
from fogactors.runtime.config.settings import Settings, load
from fogactors.runtime.config.tables import NodeSettings
from fogactors.runtime.config.topology import topology_of
from fogactors.runtime.connect import routes_of
from fogactors.runtime.program import Overrides, Program, Workload
from fogactors.store import Store
from fogactors.tasks.define.registry import Registry, default_registry
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import Tier
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.history import HistoryConfig
from fogactors.tasks.run.devices import Devices
from fogactors.testing.clock import SkewedClock
from fogactors.testing.dlq import DeadLetters
from fogactors.testing.failing import FailingPool, FailingRegistry, Failures
from fogactors.testing.kit import Fog
from fogactors.testing.recorder import EventRecorder
from fogactors.testing.store import KitKeyspace
from fogactors.testing.waits import SuspendedTasks
from fogactors.util.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.topology import Topology

NODE: Final = "node"
BACKOFF: Final = Backoff(first_s=0.05, max_s=0.2)
_SHORT_WAIT_S = 8.0
"""The longest wait for a rate limit that is skipped even if other tasks are running, in seconds."""
_POLL_S = 0.005
_SUBSCRIBE_TURNS = 100
"""The maximum number of event loop iterations to wait for executors to subscribe.

The wait is limited because a test's wrappers may prevent the executors from subscribing.
"""


@asynccontextmanager
async def fog(
    *,
    settings: Settings | None = None,
    tiers: tuple[Tier, ...] | None = None,
    serve: tuple[str, ...] | None = None,
    roles: tuple[str, ...] = ("dlq-reaper", "tier-executor"),
    registry: Registry = default_registry,
    wrap_bus: Callable[[str, Bus], Bus] = lambda name, bus: bus,
    wrap_store: Callable[[Store], Store] = lambda store: store,
    heartbeat: HeartbeatConfig | None = None,
    broker_node: Callable[[], str] = lambda: "",
    dlq: DlqConfig | None = None,
    metrics: MetricsConfig | None = None,
    intensity: Intensity = Intensity(max_restarts=20),  # noqa: B008 - frozen
    max_body: int | None = None,
    skip_delays: bool = True,
    history: bool = False,
    seed: int = 0,
    start: datetime | None = None,
    service: str = "",
    schedules: Mapping[str, Definition] | None = None,
    timings: Timings = DEFAULT_TIMINGS,
    **executor: Any,
) -> AsyncGenerator[Fog]:
    """Run a complete system in memory for the duration of an `async with` block.

    Supervisors allow more restarts and use shorter pauses than in production.

    Args:
        settings: The source of the tiers and of the limits on sizes, times and queues. Its URLs are ignored. Defaults
            to the project's settings, from `actors.toml` and the environment.
        tiers: The tiers to declare, instead of those in `settings`.
        serve: The names of the tiers to start an executor for. Defaults to all tiers if `service` is set, and otherwise
            to the lightest one.
        roles: The roles to start. Defaults to `dlq-reaper` and `tier-executor`.
        registry: The task registry. Defaults to the global registry.
        wrap_bus: A function that receives a role's name and bus, and returns the bus that the role should use.
        wrap_store: A function that receives the store client and returns the one that the roles should use.
        heartbeat: The heartbeat settings, instead of those in `settings`.
        broker_node: A function that returns the name of the RabbitMQ node to include in heartbeats.
        dlq: The dead-letter policies for each failure reason, instead of those in `settings`.
        metrics: The reporting interval and the address of `metrics-sink`. By default, metrics are disabled.
        intensity: The restart limit of the roles. Defaults to 20 restarts in 5 seconds.
        max_body: The maximum size in bytes of a message body published by a role. Defaults to the production
            limit.
        skip_delays: Whether the clock skips delays automatically, which is the default. If false, delays elapse in
            real time unless the test calls `Fog.advance`.
        history: Whether to record the task history, which `Service.find_tasks` requires. Defaults to false.
        seed: The random seed for restart jitter.
        start: The clock's initial date and time. Defaults to the current time.
        service: The name of the service that owns the tasks and `schedules`.
        schedules: The schedule definitions for `Fog.run_schedules`.
        timings: Internal timeouts and intervals. Defaults to the production values.
        **executor: `ExecutorConfig` fields, which apply to all executors.

    Yields:
        The running system.

    Raises:
        ValueError: A role is unknown.
        ConfigError: The project's settings are invalid.
        AssertionError: A failure injected with `Fog.fail_next` is still unused when the block exits.
    """
    unknown = [role for role in roles if role not in ROLES]
    if unknown:
        raise ValueError(f"unknown role {unknown[0]!r}; the roles are: {', '.join(ROLES)}")
    events = Events()
    Log().attach(events)

    project = settings or load(None, os.environ, default_ok=True)
    tiers = tiers or project.tiers
    if serve is None:
        served_tiers = tiers if service else tiers[:1]
        serve = tuple(tier.name for tier in served_tiers)

    clock = SkewedClock(start)
    failures = Failures()
    registry = FailingRegistry(registry, failures)
    broker, keyspace, url = _create_servers(clock, skip_delays=skip_delays)
    settings = structs.replace(
        _in_memory(project, url, executor),
        tiers=tiers,
        heartbeat=heartbeat or project.heartbeat,
        dlq=dlq or project.dlq,
        metrics=metrics or MetricsConfig(interval_s=0.0),
        history=HistoryConfig() if history else HistoryConfig(retention_s=0.0),
    )

    def instrument(context: RoleContext) -> RoleContext:
        def create_bus(name: str) -> Bus:
            bus = MemoryBus(broker, name=name, max_body=max_body) if max_body else context.create_bus(name)
            return wrap_bus(name, bus)

        def configure(tier: str) -> ExecutorConfig:
            # The largest worker also runs the tasks that would need a larger or labeled node in a real installation.
            is_largest = tier == max(serve, key=context.tiers.names.index, default="")
            fields = {
                "now": clock.now,
                "publish_timeout_s": project.bus.publish_timeout_s,
                "timings": timings,
                "runs_everything": bool(service) and is_largest,
                "devices": Devices(is_simulated=True),
            }
            return structs.replace(context.executor(tier), **{"capacity": None, **fields, **executor})

        return replace(
            context,
            store=wrap_store(context.store),
            create_bus=create_bus,
            create_pool=partial(FailingPool, failures=failures, timings=timings),
            executor=configure,
            budget=None,  # Each executor stands for a separate machine with the size of its tier.
            broker_node=broker_node,
            intensity=intensity,
            backoff=BACKOFF,
            now=clock.now,
            timings=timings,
        )

    actor_host = {"skips_retry_delays": skip_delays, "wrap_turn": failures.wrap}
    rng = random.Random(seed)  # noqa: S311 - jitter
    overrides = Overrides(context=instrument, now=clock.now, actor_host=actor_host, rng=rng)
    work = Workload(tiers=serve, registry=registry, service=service)
    recorder = EventRecorder(events)
    runs: list[Any] = []
    events.subscribe(runs.append, lambda kind: kind is RunSubmitted)
    async with (
        _running_servers(broker, keyspace, settings, service),
        Program.start(settings, roles, work, events=events, overrides=overrides) as program,
        program.submitter(bus := program.clients.create_bus("submitter")) as submitter,
    ):
        if "tier-executor" in roles:
            await _wait_for_consumers(broker, program.context, serve)
        scheduler = program.create_scheduler(service, registry, schedules or {}, bus)
        await scheduler.declare()

        system = Fog(
            program=program,
            broker=broker,
            store=keyspace,
            submitter=submitter,
            recorder=recorder,
            bus=bus,
            dead_letters=DeadLetters(broker),
            clock=clock,
            failures=failures,
            scheduler=scheduler,
            suspended=SuspendedTasks(keyspace, clock),
            skips_delays=skip_delays,
            _runs=runs,
        )
        system.suspended.readers.append(submitter.results)
        async with OwnedTaskGroup("test system") as skipper:
            if skip_delays:
                skipper.start_soon(_skip_limit_waits, system)
            yield system
    # Check after shutdown, and only if the test succeeded, so that this error never hides an earlier one.
    if unused := failures.unused():
        summary = ", ".join(f"{count} of {name}" for name, count in unused.items())
        raise AssertionError(f"failures injected with fail_next were never used: {summary}")


def _create_servers(clock: SkewedClock, *, skip_delays: bool) -> tuple[MemoryBroker, KitKeyspace, str]:
    """Return a broker and a store that follow the test's clock, and the URL of both."""
    keyspace = KitKeyspace(skipped_s=lambda: clock.skew_s, defers_steps=False)

    def skip(seconds: float) -> None:
        if not keyspace.has_limited_tasks.is_set():  # Otherwise, `_skip_limit_waits` advances the clock.
            clock.advance(seconds)

    broker = MemoryBroker(clock=clock.monotonic, skip=skip if skip_delays else None)
    url = register_broker(broker)
    register_keyspace(url, keyspace)
    return broker, keyspace, url


@asynccontextmanager
async def _running_servers(
    broker: MemoryBroker, keyspace: KitKeyspace, settings: Settings, service: str
) -> AsyncGenerator[None]:
    """Run the servers with the project's topology and the service's queues, even if the test starts no executor."""
    topology = topology_of(settings)
    keyspace.max_memory = settings.store.memory_mb << 20
    async with broker.running():
        broker.declare(topology)
        broker.apply_policies(topology)
        broker.declare(routes_of(settings, service).topology or Topology())
        yield


def _in_memory(project: Settings, url: str, executor: Mapping[str, Any]) -> Settings:
    """Return settings with the project's limits, queues and schedules, but without its servers and its machine."""
    # Fail unknown tasks immediately, because there is no other worker that could run them.
    tasks = structs.replace(project.tasks, modules=(), unknown_for_s=executor.get("unknown_for_s", 0.0))
    return Settings(
        node=NodeSettings(name=NODE),
        bus=structs.replace(project.bus, url=url, publish_timeout_s=1.0),
        store=structs.replace(project.store, url=url),
        payloads=executor.get("payloads") or structs.replace(project.payloads, url=""),
        executor=structs.replace(project.executor, drain_s=2.0),
        tasks=tasks,
        events=project.events,
        exchanges=project.exchanges,
        queues=project.queues,
        policies=project.policies,
        schedules=project.schedules,
        console=project.console,
    )


async def _skip_limit_waits(system: Fog) -> None:
    """Advance the clock whenever the fair queues and the broker have only tasks that are not due, until cancelled."""
    store = system.store
    while True:
        await store.has_limited_tasks.wait()
        change = system.broker.next_change()
        if not await stays_idle(change):
            continue
        seconds = _seconds_to_skip(system)
        if not store.execute("EXISTS", limits.TASKS):
            store.has_limited_tasks.clear()
        if 0 < seconds < math.inf:
            system.advance(seconds)
        with anyio.move_on_after(_POLL_S):
            await change.wait()


def _seconds_to_skip(system: Fog) -> float:
    """Return the time until the next event of the fair queues or the broker, or 0 if the clock must not skip to it."""
    is_awaited = system.suspended.is_result_awaited()
    seconds = system.store.until_due_s(limits.READY)
    idle_s = 0.0 if system.store.execute("EXISTS", limits.CLAIMS) else system.broker.idle_s()
    if not seconds or (seconds > _SHORT_WAIT_S and not idle_s):
        return 0.0

    forecast = system.suspended.forecast()
    if seconds > _SHORT_WAIT_S:
        seconds = min(seconds, forecast.due_s, idle_s)
    if is_awaited and idle_s:
        return min(seconds, forecast.signal_due_s)
    return seconds if forecast.allows(seconds) else 0.0


async def _wait_for_consumers(broker: MemoryBroker, context: RoleContext, serve: tuple[str, ...]) -> None:
    """Wait for the executors to subscribe. Otherwise, the broker would appear idle and the clock would skip ahead."""
    queues: list[str] = []
    for tier in serve:
        routes = context.executor(tier).routes or TaskRoutes(context.tiers.names)
        queues.append(routes.route_for(routes.priorities[-1], tier).queue)
    for _ in range(_SUBSCRIBE_TURNS):
        declared = broker.queues
        if all(queue in declared and declared[queue].depth().consumers for queue in queues):
            return
        await anyio.lowlevel.checkpoint()
