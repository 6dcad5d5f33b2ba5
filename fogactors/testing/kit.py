"""A whole system in one test: broker, store, roles and a submitter, all in memory.

    async def test_a_thumbnail_is_made():
        async with fog() as system:
            handle = await system.submit(thumbnail, Path("cat.png"), width=64)
            assert await handle.result(timeout=5) == Path("cat-64.png")
            await system.recorder.wait_for(TaskFinished, name=thumbnail.name, state="succeeded")

What goes wrong on a bad day: `system.fail_next(thumbnail, OSError("no space"))`, `system.broker.faults`, the switches
of `system.store`, `system.kill("tier-executor-light")`. What was given up on: `system.dead_letters`.

Nobody waits for a delay. The system has a clock of its own (`SkewedClock`): its broker's delays, its times of day and
its deadlines go by it. When the broker is at rest (`fogactors.bus.embedded.idle`) the clock jumps to the end of the
next delay, so a task for tomorrow runs now, and by that clock it is tomorrow. While anything is in hand, ready or on
its way time runs as it always does: what a task sleeps, its time limit, pauses of supervisors and what a test waits are
real. So is the time of the store, because leases and heartbeats are renewed in real time: no result runs out because
another task was waited for. Only rates and idempotency keys go by the system's clock.
"""

from __future__ import annotations

import random
import sys
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from inspect import isawaitable
from typing import Any, Final, ParamSpec, TypeVar

import anyio

from fogactors.bus import Bus, Delivery, MemoryBroker, MemoryBus
from fogactors.bus.embedded.registry import register_broker
from fogactors.config.settings import Settings
from fogactors.config.tables import BusSettings, StoreSettings
from fogactors.core import ActorSystem, Backoff, Events, Intensity, Ref
from fogactors.errors import ActorDead
from fogactors.messages import TaskResult
from fogactors.role_config import HeartbeatConfig, MetricsConfig
from fogactors.roles import ROLES, RoleContext, up_tree
from fogactors.roles.metrics.reports import MetricsServer, Reports
from fogactors.runtime.connect import connect, create_submitter
from fogactors.store import Store
from fogactors.store.connect import register_keyspace
from fogactors.store.schedules import Definition
from fogactors.tasks.client.submitter import Handle, Submitter
from fogactors.tasks.deadletter import DlqConfig
from fogactors.tasks.event_log import Log
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.limiter import AHEAD_S
from fogactors.tasks.executor.run_queue import Load
from fogactors.tasks.history import HistoryConfig
from fogactors.tasks.requests import GetLoad
from fogactors.tasks.schedules.manage import ScheduleClient
from fogactors.tasks.schedules.rules import RunSubmitted
from fogactors.tasks.schedules.scheduler import Scheduler
from fogactors.tasks.task import Registry, TaskDef, default_registry
from fogactors.tasks.tiers import DEFAULT_TIERS, Tier, Tiers
from fogactors.testing.clock import SkewedClock
from fogactors.testing.dlq import DeadLetters
from fogactors.testing.failing import FailingPool, FailingRegistry, Failures
from fogactors.testing.recorder import EventRecorder
from fogactors.testing.store import KitKeyspace
from fogactors.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire import fog_topology
from fogactors.wire.topology import DLQ_STREAM

P = ParamSpec("P")
R = TypeVar("R")

NODE: Final = "node"
TIERS: Final = DEFAULT_TIERS


@dataclass(frozen=True, slots=True)
class Fog:
    """A system that runs. `submit` is the submitter's; `recorder` has every event since the start. `dead_letters` are
    those that the reaper has parked. `clock` is the system's. `url`: for an `EventBus` on its broker."""

    actors: ActorSystem
    broker: MemoryBroker
    store: KitKeyspace
    submitter: Submitter
    recorder: EventRecorder
    bus: Bus
    tiers: Tiers
    dead_letters: DeadLetters
    clock: SkewedClock
    registry: Registry
    failures: Failures
    url: str
    scheduler: Scheduler
    _runs: list[RunSubmitted]

    async def submit(self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        return await self.submitter.submit(task, *args, **kwargs)

    def fail_next(self, task: TaskDef[..., Any], error: Exception | type[Exception], times: int = 1) -> None:
        """Let the next `times` attempts of a task raise `error` instead of running it, in whatever mode it runs.

        An attempt that fails like this is one: it is counted, and the task's own retry policy judges its error, where
        `Retry(delay)` is a wish, `ChildCrashed("...")` a worker process that died. A failure that no attempt has met by
        the end of the test is an `AssertionError` there. Raises `UnknownTask`, and `ValueError` for `times` below 1.
        """
        self.registry.get(task.name)
        self.failures.arm(task.name, error, times)

    def now(self) -> datetime:
        """The time of day by the system's clock, for `not_before`."""
        return self.clock.now()

    def advance(self, seconds: float) -> None:
        """Move the system's clock ahead, also while something is in hand. What is due by then happens as soon as
        somebody waits."""
        self.clock.advance(seconds)
        self.broker.clock_moved()

    async def run_schedules(
        self, *, days: float = 0, hours: float = 0, minutes: float = 0, seconds: float = 0, timeout: float = 5.0
    ) -> list[TaskResult]:
        """Move the clock ahead from one due time to the next, and wait for the runs at each. Return their results.

        Schedules run only in here, so that they disturb no other test. Time that `advance` skips is an outage of all
        workers. To submit what is due without waiting for it, call `await fog.scheduler.tick()`.

        Raises:
            AssertionError: a run cannot be submitted, or has not ended within `timeout` real seconds.
        """
        end = self.now() + timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
        results: list[TaskResult] = []
        # Its time stops at the end. Otherwise runs that take longer than their interval would never let this return.
        scheduler = replace(self.scheduler, client=ScheduleClient(self.scheduler.store, lambda: min(self.now(), end)))
        while True:
            await scheduler.tick(await scheduler.store.schedules.ids("", sys.maxsize))
            schedules = await scheduler.client.list()
            if failed := next((each for each in schedules if each.error), None):
                raise AssertionError(f"schedule {failed.id}: cannot submit runs: {failed.error}")
            if runs := sorted(self._runs, key=lambda run: (run.due, run.schedule)):
                self._runs.clear()
                results += [await self._wait_for_run(run.task_id, timeout) for run in runs]
                continue
            due = min((each.next_run for each in schedules if each.next_run and each.next_run <= end), default=None)
            self.advance(max(0.0, ((due or end) - self.now()).total_seconds()))
            if due is None:
                return results

    async def _wait_for_run(self, task_id: str, timeout: float) -> TaskResult:
        # The submitter is notified only of tasks whose ids it has chosen. For others it polls once a second.
        await eventually(lambda: self.store.result(task_id) is not None, f"the end of {task_id}", timeout)
        return await self.submitter.wait(task_id, timeout)

    def executor(self, tier: str = "light") -> Ref[Any]:
        return self.actors.ref(f"fogactors/tier-executor-{tier}/executor")

    async def load(self, tier: str = "light") -> Load:
        return await self.executor(tier).ask(GetLoad())

    async def wait_idle(self, tier: str = "light", timeout: float = 5.0) -> None:
        """Until an executor has nothing in hand and its whole size is free. Raises `AssertionError`."""

        async def idle() -> bool:
            load = await self.load(tier)
            return load.running == load.waiting == 0 and load.free == load.size

        with anyio.move_on_after(timeout):
            while not await idle():  # noqa: ASYNC110 - an executor tells of tasks, not of its books
                await anyio.sleep(0.005)
            return
        raise AssertionError(f"the {tier} executor is not idle after {timeout:g} s: {await self.load(tier)}")

    async def stop(self) -> None:
        """Stop all roles, as SIGTERM does: executors drain. Idempotent."""
        with suppress(ActorDead):
            await self.actors.stop(self.actors.ref("fogactors"))

    def kill(self, role: str, reason: str = "killed by the test") -> int:
        """End one role, e.g. `tier-executor-light`, as a crash of its process would: its connection is cut, and what an
        executor had in hand is held against it. Raises `ValueError` when there is no connection of this name."""
        cut = self.cut(role, reason)
        self.store.mark_crashed(f"{NODE}/{role.removeprefix('tier-executor-')}")
        return cut

    def cut(self, role: str, reason: str = "cut by the test") -> int:
        """Cut the connection of one role. Its process lives, and connects again. Raises `ValueError`, as `kill`."""
        cut = self.broker.kill_connection(role, reason)
        if not cut:
            raise ValueError(
                f"no connection is called {role!r}; they are named after their tree, e.g. tier-executor-light"
            )
        return cut

    def ready(self, queue: str) -> int:
        """Messages that wait in a queue."""
        return self.broker.depths()[queue].ready

    async def peek(self, queue: str) -> list[Delivery]:
        """Return what waits in a queue or stands in the stream of dead letters, as it is. Costs each message of a
        queue one delivery."""
        deliveries: list[Delivery] = []
        offset = "first" if queue == DLQ_STREAM else None
        consumer = await self.bus.consume(queue, deliveries.append, prefetch=100_000, offset=offset)
        await consumer.close()
        return deliveries


@asynccontextmanager
async def fog(
    *,
    tiers: tuple[Tier, ...] = TIERS,
    serve: tuple[str, ...] = ("light",),
    roles: tuple[str, ...] = ("dlq-reaper", "tier-executor"),
    registry: Registry = default_registry,
    wrap_bus: Callable[[str, Bus], Bus] = lambda name, bus: bus,
    wrap_store: Callable[[Store], Store] = lambda store: store,
    heartbeat: HeartbeatConfig = HeartbeatConfig(),  # noqa: B008 - frozen
    broker_node: Callable[[], str] = lambda: "",
    dlq: DlqConfig = DlqConfig(),  # noqa: B008
    metrics: MetricsConfig | None = None,
    intensity: Intensity = Intensity(max_restarts=20),  # noqa: B008
    max_body: int = 4 * 1024 * 1024,
    skip_delays: bool = True,
    seed: int = 0,
    start: datetime | None = None,
    service: str = "",
    schedules: Mapping[str, Definition] | None = None,
    timings: Timings = DEFAULT_TIMINGS,
    **executor: Any,
) -> AsyncGenerator[Fog]:
    """Start a system and stop it on leaving. `serve`: the tiers that have an executor. `executor`: fields of
    `ExecutorConfig` for all of them. `wrap_bus` (by the role's name), `wrap_store`: what the roles get instead of the
    plain clients. `broker_node`: the RabbitMQ node that beats with the heartbeat. `dlq`: what becomes of dead letters,
    by their reason. `metrics`: how often a process reports, and where `metrics-sink` serves; without it neither
    happens. `skip_delays=False`: delays take their time, or as long as the test wants, by `Fog.advance`.
    `start`: the first time of day of the clock. `service`, `schedules`: for `Fog.run_schedules`.
    `timings`: internal timeouts and intervals; by default those of production.

    A restart is allowed more often, and a pause is shorter, than a program would have it. Raises `AssertionError` on
    leaving when failures are left that `Fog.fail_next` has armed.
    """
    unknown = [role for role in roles if role not in ROLES]
    if unknown:
        raise ValueError(f"there is no role {unknown[0]!r}; there are: {', '.join(ROLES)}")
    events = Events()
    Log().attach(events)
    # Nobody else can know a name that this process does not: a mistyped one fails at once.
    executor = {"drain_s": 2.0, "help_after_s": 0.05, "help_grace_s": 0.2, "unknown_for_s": 0.0} | executor
    clock, failures = SkewedClock(start), Failures()
    registry = FailingRegistry(registry, failures)
    broker = MemoryBroker(clock=clock.monotonic, skip=clock.advance if skip_delays else None)
    url = register_broker(broker)
    settings = Settings(
        bus=BusSettings(url=url, publish_timeout_s=1.0),
        store=StoreSettings(url=url),
        tiers=tiers,
        history=HistoryConfig(retention_s=0.0),
    )
    async with broker.running(), connect(settings, "roles") as role_clients, connect(settings, "submitter") as clients:
        broker.declare(fog_topology(tuple(tier.name for tier in tiers)))

        def skip_for_rate(seconds: float) -> bool:
            # An executor holds a task during a short wait, so the broker would never be at rest.
            if not skip_delays or seconds > 2 * AHEAD_S:
                return False
            clock.advance(seconds)
            broker.clock_moved()
            return True

        keyspace = KitKeyspace(skipped_s=lambda: clock.skew_s, skip=skip_for_rate)
        register_keyspace(url, keyspace)

        def create_bus(name: str) -> Bus:
            return wrap_bus(name, MemoryBus(broker, name=name, max_body=max_body))

        context = RoleContext(
            node=NODE,
            tiers=Tiers(tiers),
            registry=registry,
            store=wrap_store(role_clients.store),
            create_bus=create_bus,
            create_pool=lambda size: FailingPool(size, failures, timings=timings),
            executor=lambda tier: ExecutorConfig(node=NODE, tier=tier, now=clock.now, timings=timings, **executor),
            heartbeat=heartbeat,
            broker_node=broker_node,
            dlq=dlq,
            metrics=metrics,
            serve_metrics=None if metrics is None else partial(_serve_metrics, metrics),
            intensity=intensity,
            backoff=Backoff(first_s=0.05, max_s=0.2),
            now=clock.now,
            timings=timings,
        )
        bus = await clients.open_bus()
        async with (
            create_submitter(settings, bus, clients.store, now=clock.now, timings=timings) as submitter,
            ActorSystem(events=events, rng=random.Random(seed)) as actors,  # noqa: S311 - jitter
        ):
            recorder = EventRecorder(events)
            await actors.start(up_tree(context, roles, serve))
            runs: list[Any] = []
            events.subscribe(runs.append, lambda kind: kind is RunSubmitted)
            scheduler = Scheduler(
                service=service,
                declared=schedules or {},
                store=context.store,
                client=ScheduleClient(context.store, clock.now),
                bus=bus,
                submitter=submitter,
                emit=events.emit,
                time_limit_s=context.executor(tiers[0].name).time_limit_s,
            )
            await scheduler.declare()
            yield Fog(
                actors,
                broker,
                keyspace,
                submitter,
                recorder,
                bus,
                context.tiers,
                DeadLetters(broker),
                clock,
                registry,
                failures,
                url,
                scheduler,
                runs,
            )
    # Outside of all that runs, and only where the test itself came to its end: the first error is the one to see.
    if unused := failures.unused():
        summary = ", ".join(f"{count} of {name}" for name, count in unused.items())
        raise AssertionError(f"failures that fail_next armed and no attempt met: {summary}")


def _serve_metrics(config: MetricsConfig, reports: Reports) -> MetricsServer:
    from fogactors.observe.metrics import serve_metrics  # Prometheus' library, for the tests that look at it

    return serve_metrics(config.host, config.port, reports)


async def eventually(condition: Callable[[], object], what: str, timeout: float = 5.0) -> None:
    """Poll until a condition is true. Prefer `EventRecorder.wait_for` if an event announces it.

    Args:
        condition: A synchronous or asynchronous function without arguments.
        what: A description of the condition, for the error message.
        timeout: The maximum wait, in seconds.

    Raises:
        AssertionError: The condition was still false after `timeout`.
    """
    with anyio.move_on_after(timeout):
        # Asynchronous conditions usually query a server, so they are polled less often.
        while not (await result if isawaitable(result := condition()) else result):  # noqa: ASYNC110
            await anyio.sleep(0.02 if isawaitable(result) else 0.005)
        return
    raise AssertionError(f"not within {timeout:g} s: {what}")
