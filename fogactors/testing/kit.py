"""The controls of the test kit, which `fogactors.testing.assembly` starts.

For example::

    async def test_thumbnail_is_created():
        async with fog() as system:
            handle = await system.submit(thumbnail, Path("cat.png"), width=64)
            assert await handle.result(timeout=5) == Path("cat-64.png")
            await system.recorder.wait_for(TaskFinished, name=thumbnail.name, state="succeeded")

To inject failures, use `system.fail_next(thumbnail, OSError("no space"))`, `system.broker.faults`, the fault flags on
`system.store`, or `system.kill("tier-executor-light")`. Permanent failures appear in `system.dead_letters`.

Tests do not have to wait for delays. The system has its own `SkewedClock`, which controls broker delays, timestamps and
deadlines. When the broker is idle (see `fogactors.embedded.broker.idle`), the clock jumps to the end of the next delay.
A task scheduled for tomorrow therefore runs immediately, with the clock showing tomorrow's date. The clock does not
skip the timeout of a signal unless the test awaits a result (see `fogactors.testing.waits`).

While any message is ready, in transit or being processed, time passes normally. Sleeps in tasks, time limits,
supervisor pauses and waits in the test all use real time. The store also uses real time, because leases and heartbeats
are renewed in real time. Skipping a delay therefore never causes a result to expire. Within the store, only rate
limits, task idempotency keys and actor timers follow the system's clock.
"""

import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from inspect import isawaitable
from typing import Any

import anyio

from fogactors.bus import Bus, Delivery
from fogactors.core import ActorSystem, Ref
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.idle import stays_idle
from fogactors.errors import ActorDead, ActorError, ConfigError
from fogactors.features.actors.define import dead_letter_names
from fogactors.features.actors.queries import QUERY
from fogactors.features.limits import store as limits
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.features.schedules.rules import RunSubmitted
from fogactors.features.schedules.scheduler import Scheduler
from fogactors.features.schedules.store import ScheduleStore
from fogactors.roles.registry import ROOT
from fogactors.roles.tier_executor import name_of
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.program import Program
from fogactors.tasks.client.submitter import Handle, Submitter
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.define.tiers import Tiers
from fogactors.tasks.requests import GetLoad
from fogactors.tasks.worker import EXECUTOR
from fogactors.testing.clock import SkewedClock
from fogactors.testing.dlq import DeadLetters
from fogactors.testing.failing import Failures
from fogactors.testing.recorder import EventRecorder
from fogactors.testing.store import KitKeyspace
from fogactors.testing.waits import SuspendedTasks
from fogactors.util.durations import Duration, to_seconds
from fogactors.wire.messages import TaskResult
from fogactors.wire.monitoring import Load
from fogactors.wire.topology import DLQ_STREAM

_POLL_S = 0.005
_ACTOR_POLL_S = 0.001
_ASYNC_POLL_S = 0.02
"""The polling interval for an asynchronous condition, in seconds. Such conditions usually query a server."""


@dataclass(frozen=True, slots=True)
class Fog:
    """A running in-memory system, as yielded by `fog`.

    Attributes:
        program: The program that runs the roles.
        broker: The embedded broker. Use `broker.faults` to inject failures.
        store: The embedded store.
        submitter: The submitter that `submit` uses.
        recorder: An event recorder that holds every event since the system started.
        bus: The submitter's connection to the broker.
        dead_letters: The dead letters that the reaper has stored.
        clock: The system's clock.
        failures: The pending failures injected by `fail_next`.
        scheduler: The scheduler that `run_schedules` uses.
        suspended: The reader of the suspended tasks, which determine how far the clock may skip.
        skips_delays: The `skip_delays` argument of `fog`.
    """

    program: Program
    broker: MemoryBroker
    store: KitKeyspace
    submitter: Submitter
    recorder: EventRecorder
    bus: Bus
    dead_letters: DeadLetters
    clock: SkewedClock
    failures: Failures
    scheduler: Scheduler
    suspended: SuspendedTasks
    skips_delays: bool
    _runs: list[RunSubmitted]

    @property
    def actors(self) -> ActorSystem:
        """The actor system that runs the roles."""
        return self.program.system

    @property
    def settings(self) -> Settings:
        """The settings that the system runs with."""
        return self.program.settings

    @property
    def url(self) -> str:
        """The broker URL, for connecting clients such as an `EventBus`."""
        return self.settings.bus.url

    @property
    def tiers(self) -> Tiers:
        """The configured tiers."""
        return self.program.context.tiers

    @property
    def registry(self) -> Registry:
        """The task registry."""
        return self.program.context.registry

    async def submit[**P, R](self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submit a task to the test system, and wait for the broker to confirm it.

        Args:
            task: The task to submit.
            *args: The task's positional arguments.
            **kwargs: The task's keyword arguments.

        Returns:
            A handle to the task's result.
        """
        return await self.submitter.submit(task, *args, **kwargs)

    def fail_next(
        self,
        task: TaskDef[..., Any] | Callable[..., Awaitable[Any]],
        error: Exception | type[Exception],
        times: int = 1,
    ) -> None:
        """Make the next attempts of a task or an actor's method raise an error instead of calling the function.

        This works in every execution mode. An injected failure counts as a normal attempt and is subject to the task's
        retry policy. Pass `Retry(delay_s)` to request a retry, or `ChildCrashed("...")` to simulate a crashed worker
        process. If an injected failure is still unused when the test finishes, `fog` raises `AssertionError`.

        Args:
            task: The task that should fail, or a durable actor's method such as `Cart.add`.
            error: The exception or exception class to raise.
            times: The number of attempts that should fail. Defaults to 1.

        Raises:
            UnknownTask: The task is not registered.
            ConfigError: `task` is neither a task nor a method of exactly one actor class, or it is a query.
            ValueError: `times` is less than 1.
        """
        if isinstance(task, TaskDef):
            name = self.registry.get(task.name).name
        else:
            name, *others = sorted(dead_letter_names(task))
            if others:
                raise ConfigError(f"cannot inject a failure into {name}, because {others[0]} is the same method")
            if hasattr(task, QUERY):
                raise ConfigError(f"cannot inject a failure into {name}, because a query runs in its caller's process")
        self.failures.arm(name, error, times)

    def now(self) -> datetime:
        """Return the date and time on the test system's clock, for example to calculate `not_before`."""
        return self.clock.now()

    def advance(self, seconds: Duration) -> None:
        """Advance the test system's clock, even if tasks are running.

        Anything that becomes due is processed the next time the test awaits.

        Args:
            seconds: The number of seconds to add.

        Raises:
            ValueError: `seconds` is negative.
        """
        seconds = to_seconds(seconds)
        self.clock.advance(seconds)
        self.broker.clock_moved()
        self.store.clock_moved()

    async def run_schedules(
        self, *, days: float = 0, hours: float = 0, minutes: float = 0, seconds: Duration = 0, timeout: Duration = 5.0
    ) -> list[TaskResult]:
        """Advance the clock by the given period, pausing at each due time until the scheduled runs finish.

        Schedules run only during this call, so they do not interfere with other tests. If you skip time with
        `advance`, the scheduler behaves as if all workers had been down for that period. To submit due runs without
        waiting for them, call `await fog.scheduler.tick()`.

        Args:
            days: Days to advance.
            hours: Hours to advance.
            minutes: Minutes to advance.
            seconds: Seconds to advance.
            timeout: The maximum wait for each run, in seconds of real time. Defaults to 5.

        Returns:
            The results of the runs, ordered by due time.

        Raises:
            AssertionError: A schedule has an error, or a run did not finish within `timeout`.
        """
        end = self.now() + timedelta(days=days, hours=hours, minutes=minutes, seconds=to_seconds(seconds))
        results: list[TaskResult] = []
        # Cap the scheduler's clock at `end`. Otherwise, runs that take longer than their interval would loop forever.
        scheduler = replace(self.scheduler, client=ScheduleClient(self.scheduler.store, lambda: min(self.now(), end)))
        while True:
            schedule_ids = await ScheduleStore(scheduler.store).ids("", sys.maxsize)
            await scheduler.tick(schedule_ids)
            schedules = await scheduler.client.list()
            for schedule in schedules:
                if schedule.error:
                    raise AssertionError(f"schedule {schedule.id}: {schedule.error}")

            if runs := sorted(self._runs, key=lambda run: (run.due, run.schedule)):
                self._runs.clear()
                results += [await self._wait_for_run(run.task_id, timeout) for run in runs]
                continue

            next_runs = [schedule.next_run for schedule in schedules if schedule.next_run]
            due = min((next_run for next_run in next_runs if next_run <= end), default=None)
            self.advance(max(0.0, ((due or end) - self.now()).total_seconds()))
            if due is None:
                return results

    async def run_actors(
        self, *, days: float = 0, hours: float = 0, minutes: float = 0, seconds: Duration = 0, timeout: Duration = 5.0
    ) -> None:
        """Wait until all durable actors have handled their messages, and advance the clock by the given period.

        The clock pauses at each timer until its turn has committed, so a periodic timer runs once per period. If you
        skip time with `advance`, the timers behave as if all workers had been down for that period.

        Unless `skip_delays` is false, this method also waits for tasks and flows submitted with `TurnContext.submit`.

        Args:
            days: Days to advance.
            hours: Hours to advance.
            minutes: Minutes to advance.
            seconds: Seconds to advance.
            timeout: The maximum wait at each pause, in seconds of real time. Defaults to 5.

        Raises:
            AssertionError: An actor still had messages after `timeout`.
        """
        timeout = to_seconds(timeout)
        await self._wait_for_actors(timeout)
        period = timedelta(days=days, hours=hours, minutes=minutes, seconds=to_seconds(seconds))
        end = self.clock.monotonic() + period.total_seconds()
        while True:
            timer_s = self.store.until_next_timer_s()
            rest_s = end - self.clock.monotonic()
            self.advance(max(0.0, min(timer_s, rest_s)))
            if timer_s > rest_s:
                return
            await anyio.sleep(_ACTOR_POLL_S)
            await self._wait_for_actors(timeout)

    async def _wait_for_actors(self, timeout: float) -> None:
        busy = partial(self.store.busy_actors, awaits=self.skips_delays)
        with anyio.move_on_after(timeout):
            while busy():  # noqa: ASYNC110 - the store emits no event when it becomes idle
                await anyio.sleep(_ACTOR_POLL_S)
        if addresses := sorted(set(busy())):
            raise AssertionError(
                f"actors still have messages or unfinished tasks after {timeout:g} s: {', '.join(addresses[:5])}; "
                "if they only need longer, pass a larger timeout to run_actors"
            )

    async def _wait_for_run(self, task_id: str, timeout: Duration) -> TaskResult:
        await eventually(lambda: self.store.result(task_id) is not None, f"the result of {task_id}", timeout)
        return await self.submitter.results.wait(task_id, timeout)

    def executor(self, tier: str = "light") -> Ref[Any]:
        """Look up the executor of a tier.

        Args:
            tier: The name of the tier. Defaults to `light`.

        Returns:
            The executor's ref.
        """
        return self.actors.ref(f"{ROOT}/{name_of(tier, self.program.context.service)}/{EXECUTOR}")

    async def load(self, tier: str = "light") -> Load:
        """Query the current load of an executor.

        Args:
            tier: The name of the executor's tier. Defaults to `light`.

        Returns:
            The executor's running and waiting task counts, and its total and reserved capacity.
        """
        return await self.executor(tier).ask(GetLoad())

    async def idle(self, timeout: Duration = 5.0) -> None:
        """Wait until all tasks, flows, events, calls and actor messages have been handled, including any they create.

        Unless `skip_delays` is false, this includes retries, sleeps, delayed tasks and rate-limited tasks. It does not
        include tasks that wait for a signal, delays that would outlast that wait, schedules, actors' future timers,
        background jobs, or messages in a queue that has no consumer.

        Args:
            timeout: The maximum wait in seconds of real time. Defaults to 5.

        Raises:
            AssertionError: There was still work after `timeout`.
        """
        timeout = to_seconds(timeout)
        with anyio.move_on_after(timeout):
            while True:
                change = self.broker.next_change()
                if not self._unfinished() and await stays_idle(change) and not self._unfinished():
                    return
                await anyio.sleep(_POLL_S)
        work = "; ".join(self._unfinished()) or "new messages keep arriving"
        raise AssertionError(f"the system is not idle after {timeout:g} s: {work}")

    def _unfinished(self) -> list[str]:
        """Describe the work that `idle` waits for."""
        work: list[str] = []
        idle_s = self.broker.idle_s()
        forecast = self.suspended.forecast()
        if idle_s == 0 or (self.skips_delays and forecast.allows(idle_s)):
            queues = [depth.name for depth in self.broker.depths().values() if depth.unsettled]
            work.append(f"messages are in progress in {', '.join(queues) or 'the broker'}")
        if self.skips_delays:
            has_limited_tasks = self.store.execute("HLEN", limits.TASKS) > forecast.suspended
        else:
            has_limited_tasks = self.store.execute("EXISTS", limits.CLAIMS) or not self.store.until_due_s(limits.READY)
        if has_limited_tasks:
            work.append("limited tasks have not finished")
        if forecast.suspended and (forecast.due_s == 0 or (self.skips_delays and forecast.allows(forecast.due_s))):
            work.append("suspended tasks are about to continue")
        if addresses := sorted(set(self.store.busy_actors(awaits=self.skips_delays))):
            work.append(f"actors have messages or unfinished tasks: {', '.join(addresses[:5])}")
        if self.store.until_next_timer_s() <= 0:
            work.append("an actor's timer is due")
        return work

    async def wait_idle(self, tier: str = "light", timeout: Duration = 5.0) -> None:
        """Wait until an executor has no running or waiting tasks and all its capacity is free.

        Args:
            tier: The name of the executor's tier. Defaults to `light`.
            timeout: The maximum wait in seconds. Defaults to 5.

        Raises:
            AssertionError: The executor was still busy after `timeout`.
        """

        async def idle() -> bool:
            load = await self.load(tier)
            return load.running == load.waiting == load.cpu_used == load.memory_used_mb == 0

        timeout = to_seconds(timeout)
        with anyio.move_on_after(timeout):
            while not await idle():  # noqa: ASYNC110 - executors emit no event when their load changes
                await anyio.sleep(_POLL_S)
            return
        load = await self.load(tier)
        raise AssertionError(f"the {tier} executor is not idle after {timeout:g} s: {load}")

    async def stop(self) -> None:
        """Stop background jobs and roles as SIGTERM does, and let executors drain. Repeated calls have no effect."""
        await self.program.drain()
        with suppress(ActorDead):
            await self.actors.stop(self.actors.ref(ROOT))

    def kill(self, role: str, reason: str = "killed by the test") -> int:
        """Simulate a crash of a role's process.

        The role's broker connection is closed. For an executor, each unfinished attempt counts as a crash.

        Args:
            role: The name of the role's supervision tree, such as `tier-executor-light`.
            reason: The reason reported for the closed connection.

        Returns:
            The number of connections that were closed.

        Raises:
            ValueError: No connection has this name.
        """
        cut = self.cut(role, reason)
        if tier := self._tier_of(role):
            self.store.mark_crashed(self.program.context.executor(tier).worker)
            with suppress(ActorError):  # The executor may still be restarting after an earlier crash.
                self.executor(tier).kill()
        return cut

    def cut(self, role: str, reason: str = "cut by the test") -> int:
        """Close a role's broker connection. The role reconnects, and its tasks keep running.

        Args:
            role: The name of the role's supervision tree, such as `tier-executor-light`.
            reason: The reason reported for the closed connection.

        Returns:
            The number of connections that were closed.

        Raises:
            ValueError: No connection has this name.
        """
        tier = self._tier_of(role)
        name = name_of(tier, self.program.context.service) if tier else role
        cut = self.broker.kill_connection(name, reason)
        if not cut:
            raise ValueError(
                f"there is no connection named {role!r}; specify a running role, such as 'tier-executor-light'"
            )
        return cut

    def _tier_of(self, role: str) -> str | None:
        """Return the tier of an executor's role, whose name may omit the service, or `None` for any other role."""
        service = self.program.context.service
        return next((tier for tier in self.program.tiers if role in (name_of(tier), name_of(tier, service))), None)

    def ready(self, queue: str) -> int:
        """Count the messages that are ready for delivery in a queue.

        Args:
            queue: The name of the queue, such as `work.shop` for the service `shop`.

        Returns:
            The number of ready messages.
        """
        return self.broker.depths()[queue].ready

    async def peek(self, queue: str) -> list[Delivery]:
        """Read the messages in a queue or the dead-letter stream without removing them.

        For a queue, this increments the delivery count of each message.

        Args:
            queue: The name of the queue or stream.

        Returns:
            The raw deliveries.
        """
        deliveries: list[Delivery] = []
        offset = "first" if queue == DLQ_STREAM else None
        consumer = await self.bus.consume(queue, deliveries.append, prefetch=100_000, offset=offset)
        await consumer.close()
        return deliveries


async def eventually(condition: Callable[[], object], what: str, timeout: Duration = 5.0) -> None:
    """Poll until a condition is true. Prefer `EventRecorder.wait_for` if there is an event to wait for.

    Args:
        condition: A synchronous or asynchronous function without arguments.
        what: A description of the condition, for the error message.
        timeout: The maximum wait in seconds. Defaults to 5.

    Raises:
        AssertionError: The condition was still false after `timeout`.
    """
    timeout = to_seconds(timeout)
    with anyio.move_on_after(timeout):
        while True:
            result = condition()
            interval_s = _POLL_S
            if isawaitable(result):
                result = await result
                interval_s = _ASYNC_POLL_S
            if result:
                return
            await anyio.sleep(interval_s)
    raise AssertionError(f"timed out after {timeout:g} s waiting for: {what}")
