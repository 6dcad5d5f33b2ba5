"""The `heartbeat` role reports that this process is alive, and detects a blocked event loop.

Heartbeats are written from a separate thread, so that a handler that briefly blocks the event loop does not make a
healthy node look dead. Each heartbeat includes the event loop lag. The thread stops writing heartbeats once the loop
has been blocked for `loop_dead_s`, so that a hung process does not appear to be alive. A process deletes its last
heartbeat when it stops gracefully. Otherwise, its node's record remains (see `fogactors.store.nodes`), and so
does the record of a worker process (see `fogactors.roles.process_record`).
"""

import asyncio
import re
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple

import anyio
import psutil
from msgspec import Struct
from msgspec.structs import asdict, replace

from fogactors.core import Actor, ActorStarted, ChildSpec, Exit, StopRequested, SupervisorSpec
from fogactors.errors import ActorError, StoreError
from fogactors.logs.events import log_event
from fogactors.roles.base import RoleContext
from fogactors.roles.metrics.loads import loads_of, total
from fogactors.roles.process_record import ProcessRecorder
from fogactors.roles.restarts import RestartTracker
from fogactors.store.clock import SKEW_WARNING_S, skew_text
from fogactors.store.outage import ComponentOutage
from fogactors.tasks.events import BatchStarted, QuarantineEnded, TaskIsolated, WorkerQuarantined, WorkerStuck
from fogactors.util.stacks import thread_stack
from fogactors.util.threads import run_abandonable
from fogactors.wire.monitoring import BatchCounts, Heartbeat, Load, UplinkReport

TICK_S: Final = 0.2
"""The interval in seconds at which the event loop signals that it is responsive."""
RETRY_S: Final = 1.0
"""The delay in seconds before a failed heartbeat write is retried.

The delay is short, so that running nodes are listed again soon after a store outage.
"""
MAX_WITHDRAW_S: Final = 3.0
"""The longest time in seconds that a stopping process waits to withdraw its heartbeat over a slow link."""


class LoopBlocked(Struct, frozen=True, kw_only=True):
    """The event loop has been blocked for `blocked_s` seconds.

    `task_name` is the task that is blocking the loop, and `location` is the file, line and function being executed. The
    heartbeat thread logs this event immediately, but subscribers only receive it when the loop resumes.
    """

    at: datetime
    node: str
    blocked_s: float
    task_name: str
    location: str
    traceback: str | None = None

    level = "error"
    logged_at_source = True


def loop_blocked(at: datetime, node: str, blocked_s: float, task_name: str, stack: str) -> LoopBlocked:
    """Return the event for a blocked event loop, given the formatted stack of the code that blocks it."""
    frames = re.findall(r'File "(.*)", line (\d+), in (.*)', stack)
    location = "{}:{} in {}".format(*frames[-1]) if frames else ""
    return LoopBlocked(
        at=at, node=node, blocked_s=blocked_s, task_name=task_name, location=location, traceback=stack or None
    )


class ClockSkewed(Struct, frozen=True, kw_only=True):
    """This machine's clock is `skew_s` seconds ahead of the store's (negative if it is behind)."""

    at: datetime
    node: str
    skew_s: float
    error: str

    level = "warning"


class ClockSynchronized(Struct, frozen=True, kw_only=True):
    """This machine's clock is back in sync with the store's clock."""

    at: datetime
    node: str
    skew_s: float


class _LoopMonitor:
    """The detector of a blocked event loop.

    The loop creates it and updates `last_tick`. Only the heartbeat thread uses the other fields.
    """

    def __init__(self, context: RoleContext, loop: asyncio.AbstractEventLoop, emit: Callable[[object], None]) -> None:
        self.last_tick = time.monotonic()
        self._context = context
        self._loop = loop
        self._loop_thread = threading.get_ident()
        self._emit = emit
        self._clock = context.store.clock
        self._checked_tick = self.last_tick
        self._alarmed = False
        self._alarm_after_s: float | None = None

    def check(self, tick: float, silent_s: float) -> None:
        """Report that the event loop has been blocked for too long. Each incident is reported only once."""
        limit_s = self._context.heartbeat.loop_blocked_s
        if tick != self._checked_tick:
            self._checked_tick = tick
            self._alarm_after_s = None
            self._alarmed = False
        if silent_s >= limit_s / 2 and self._alarm_after_s is None:
            # Give the loop time to respond, because the whole process may just have resumed from a suspension.
            self._alarm_after_s = max(limit_s, silent_s + limit_s / 4)
        is_blocked = self._alarm_after_s is not None and silent_s >= self._alarm_after_s
        if is_blocked and not self._alarmed:
            self._alarmed = True
            task = asyncio.current_task(self._loop)
            stack = thread_stack(self._loop_thread)
            name = task.get_name() if task is not None else "outside any task"
            alarm = loop_blocked(self._clock.now(), self._context.node, silent_s, name, stack)
            log_event(alarm)
            self._emit(alarm)


class _Publisher:
    """The writer of heartbeats, which also reports store outages and clock skew.

    Only the heartbeat thread calls it. The event loop reads `round_trip_s`.
    """

    def __init__(self, context: RoleContext, emit: Callable[[object], None]) -> None:
        self.round_trip_s = 0.0
        self.written: Heartbeat | None = None
        self._context = context
        self._emit = emit
        self._clock = context.store.clock
        self._writer = context.store.heartbeat_writer()
        self.process = ProcessRecorder(context, self._writer)
        # A process that contains the store needs no record, because the store cannot outlive it.
        self._has_record = context.part.records_node and not context.store.transport.is_local
        self._uplink = UplinkReport()
        self._outage = ComponentOutage("heartbeat", context.node, emit)
        self._is_skewed = False

    def publish(self, beat: Heartbeat) -> bool:
        """Write a heartbeat. Return whether that succeeded."""
        try:
            self._write(beat)
        except StoreError as error:
            self._outage.update(str(error))
        else:
            self._outage.update(error="")
        self._report_skew(beat)
        return not self._outage.is_active

    def update_process(self) -> None:
        """Update the process's record between two heartbeats, if necessary."""
        if self.process.is_outdated and not self._outage.is_active:
            with suppress(StoreError):  # The next heartbeat reports the outage.
                self.process.write()

    def withdraw(self, beat: Heartbeat) -> None:
        """Delete the heartbeat and the node's record. If that fails, the node is later reported as lost."""
        # Retry once, because the connection may have been dropped at any time since the last heartbeat.
        for _ in range(2):
            with suppress(StoreError):
                self.process.withdraw()
                if self._has_record:
                    self._writer.withdraw_node(beat)
                self._writer.withdraw(beat)
                return

    def close(self) -> None:
        self._writer.close()

    def _write(self, beat: Heartbeat) -> None:
        """Add the times according to the store's clock to a heartbeat, and write it. Raises `StoreError`."""
        self._read_clock()
        beat.round_trip_s = self.round_trip_s
        beat.at = self._clock.now()
        beat.clock_skew_s = round(self._clock.skew_s, 1)
        if beat.uplink is not None:
            beat.uplink = self._with_times(beat.uplink, beat.at)

        ttl_s = self._context.heartbeat.ttl_s
        self._writer.write(beat, ttl_s)
        self.written = beat
        if self._has_record:
            self._writer.record_node(beat, ttl_s)
        self.process.write()
        if broker := self._context.broker_node():
            self._writer.broker_heartbeat(broker, ttl_s)

    def _report_skew(self, beat: Heartbeat) -> None:
        """Emit an event if this machine's clock has become skewed, or is back in sync."""
        is_skewed = abs(beat.clock_skew_s) >= SKEW_WARNING_S
        if is_skewed == self._is_skewed:
            return
        self._is_skewed = is_skewed
        if is_skewed:
            advice = f"{skew_text(beat.clock_skew_s)}; synchronize it, for example with NTP"
            self._emit(ClockSkewed(at=beat.at, node=beat.node, skew_s=beat.clock_skew_s, error=advice))
        else:
            self._emit(ClockSynchronized(at=beat.at, node=beat.node, skew_s=beat.clock_skew_s))

    def _read_clock(self) -> None:
        """Read the store's clock, and measure the round trip."""
        if self.written is None or self._outage.is_active:
            self._writer.read_clock()  # Connect first, so that the measurement excludes the handshake.
        started = time.monotonic()
        self._writer.read_clock()
        self.round_trip_s = round(time.monotonic() - started, 4)

    def _with_times(self, uplink: UplinkReport, now: datetime) -> UplinkReport:
        """Add the times of the last overflows, according to the store's clock."""
        last = self._uplink
        has_overflowed = uplink.rejected > last.rejected or uplink.dropped > last.dropped
        has_displaced = uplink.displaced > last.displaced
        overflowed_at = now if has_overflowed else last.overflowed_at
        displaced_at = now if has_displaced else last.displaced_at
        self._uplink = replace(uplink, overflowed_at=overflowed_at, displaced_at=displaced_at)
        return self._uplink


class _UplinkState(NamedTuple):
    is_connected: bool
    error: str
    local_report: str | None


class _Condition(NamedTuple):
    """The state whose changes trigger an early heartbeat. It is only compared with the previous state."""

    problem_tasks: list[tuple[str, ...]]
    """The quarantined, isolated and stuck tasks of each executor that has reported its load."""
    uplink: _UplinkState | None
    broker_problems: list[str]
    job_problems: list[tuple[str, str]]
    missing_permission: str
    failing: tuple[str, ...]


class _HeartbeatThread:
    """The thread that writes heartbeats and monitors the event loop.

    The event loop writes `loads`, `restarts`, `stopped`, `is_leaving`, `_batches` and `_reconnects`, and the thread
    only reads them. The thread writes `error`. It never waits for the loop, and calls `emit` to pass events to it.
    """

    def __init__(self, context: RoleContext, loop: asyncio.AbstractEventLoop, emit: Callable[[object], None]) -> None:
        # Do not subclass Thread: new Python versions add private attributes to it, such as `_context` in 3.14.
        self.thread = threading.Thread(target=self._run, name="fogactors heartbeat", daemon=True)
        self.monitor = _LoopMonitor(context, loop, emit)
        self.publisher = _Publisher(context, emit)
        self.loads: list[Load] = []
        self.restarts = RestartTracker()
        self.stopped = threading.Event()
        self.is_leaving = False
        self.error: Exception | None = None
        self._context = context
        self._clock = context.store.clock
        self._batches: dict[str, BatchCounts] = {}
        self._reconnects = 0

    def on_event(self, event: object) -> None:
        """Record a failed actor, a batch or a broker reconnection. The event loop calls this method."""
        self.restarts.on_event(event)
        if isinstance(event, ActorStarted) and event.incarnation > 1 and event.path.endswith("/link"):
            self._reconnects += 1
        elif isinstance(event, BatchStarted):
            self._batches[event.name] = self._batches.get(event.name, BatchCounts()) + BatchCounts(1, event.size)

    def _run(self) -> None:
        try:
            self._run_until_stopped()
            if self.is_leaving and self.publisher.written is not None:
                self.publisher.withdraw(self.publisher.written)
        except Exception as error:  # Save the error, so that the actor can raise it when it next polls the thread.
            self.error = error
        finally:
            self.publisher.close()

    def _run_until_stopped(self) -> None:
        config = self._context.heartbeat
        poll_s = min(config.interval_s, config.loop_blocked_s / 4, 1.0)
        next_beat = 0.0
        reported: _Condition | None = None
        reconnects = 0
        while True:
            now = time.monotonic()
            tick = self.monitor.last_tick
            silent_s = now - tick
            self.monitor.check(tick, silent_s)
            # Send a heartbeat as soon as the node's capacity is known, and whenever its problems change.
            condition = self._condition()
            if condition != reported:
                next_beat = now
                reported = condition
            # A reconnection may mean that `fogactors up` has restarted, which discards all heartbeats.
            if reconnects != self._reconnects:
                next_beat = now
                reconnects = self._reconnects
            if now >= next_beat and silent_s < config.loop_dead_s:
                beat = self._create_beat(lag_s=max(0.0, silent_s - TICK_S))
                is_written = self.publisher.publish(beat)
                delay_s = config.interval_s if is_written else min(config.interval_s, RETRY_S)
                next_beat = now + delay_s
            elif self.publisher.written is not None and silent_s < config.loop_dead_s:
                self.publisher.update_process()

            due_s = next_beat - time.monotonic()
            wait_s = due_s if 0 < due_s < poll_s else poll_s
            if self.stopped.wait(wait_s):
                return

    def _condition(self) -> _Condition:
        return _Condition(
            problem_tasks=[_problem_tasks(load) for load in self.loads],
            uplink=self._uplink_state(),
            broker_problems=list(self._context.broker_problems().values()),
            job_problems=list(self.restarts.job_problems().items()),
            missing_permission=self._context.store.loss.missing_permission,
            failing=(*self.restarts.failing_jobs(), *self.restarts.restarting_actors()),
        )

    def _uplink_state(self) -> _UplinkState | None:
        uplink = self._context.uplink.report
        if uplink is None:
            return None
        # A local heartbeat causes no network traffic, so it is also updated whenever the report changes.
        local_report = str(uplink) if self._context.store.transport.is_local else None
        return _UplinkState(uplink.is_connected, uplink.error, local_report)

    def _create_beat(self, lag_s: float) -> Heartbeat:
        context = self._context
        beat = Heartbeat(
            node=context.node,
            role=context.process,
            at=self._clock.now(),
            lag_s=round(lag_s, 3),
            interval_s=context.heartbeat.interval_s,
            broker_problems={**context.broker_problems()},
            failing_jobs=self.restarts.failing_jobs(),
            job_problems=self.restarts.job_problems(),
            restarting_actors=self.restarts.restarting_actors(),
            missing_permission=context.store.loss.missing_permission,
            services=context.services,
            labels=context.labels,
            batches=self._batches.copy(),
            instance=context.instance,
            uplink=context.uplink.report,
            process=context.part.number,
            executors=len(self.loads),
            memory_percent=round(psutil.virtual_memory().percent),
            **asdict(total(self.loads)),
        )
        budget = context.part.budget
        if budget is not None and self.loads:  # A task may be as large as the machine, whichever process receives it.
            beat.cpu = round(budget.limit.cpu, 3)
            beat.memory_mb = int(round(budget.limit.memory_mb, 3))
        # Each call measures the time since this thread's previous call, so the first value is meaningless.
        cpu_percent = round(psutil.cpu_percent())
        if self.publisher.written is not None:
            beat.cpu_percent = cpu_percent
        return beat


def _problem_tasks(load: Load) -> tuple[str, ...]:
    stuck = Counter(load.stuck).elements()  # Each name is repeated by its count.
    return (*load.quarantined, *load.isolated, *load.missing_devices, *stuck)


class HeartbeatActor(Actor[Any]):
    """The actor that owns the heartbeat thread, signals that the event loop is responsive, and polls executor load."""

    def __init__(self, context: RoleContext) -> None:
        self._context = context
        self._heartbeat: _HeartbeatThread

    async def on_start(self) -> None:
        loop = asyncio.get_running_loop()

        def emit(event: object) -> None:
            with suppress(RuntimeError):  # The event loop may already be closed.
                loop.call_soon_threadsafe(self.ctx.emit, event)

        self._heartbeat = _HeartbeatThread(self._context, loop, emit)
        observed = (*RestartTracker.EVENTS, ActorStarted, BatchStarted)
        self._unsubscribe = self.ctx.system.events.subscribe(self._heartbeat.on_event, lambda kind: kind in observed)
        self._heartbeat.thread.start()

    async def run(self) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._ask_executors)
            tasks.start_soon(self._prune_index)
            while self._heartbeat.thread.is_alive() and not self.ctx.stop_requested:
                self._heartbeat.monitor.last_tick = time.monotonic()
                with anyio.move_on_after(TICK_S):
                    await self.ctx.wait_stop()
            tasks.cancel_scope.cancel()
        if self.ctx.stop_requested:
            raise StopRequested
        raise ActorError(f"the heartbeat thread exited: {self._heartbeat.error!r}") from self._heartbeat.error

    async def _prune_index(self) -> None:
        """Remove expired heartbeats from the store's index, which would otherwise grow with every crashed worker."""
        if self._context.instance:
            with suppress(StoreError):
                await self._context.store.heartbeats(prune=True)
                await self._context.store.process_records(prune=True)

    async def _ask_executors(self) -> None:
        changed = asyncio.Event()
        unsubscribe = self.ctx.system.events.subscribe(
            lambda _: changed.set(),
            lambda kind: kind in (WorkerQuarantined, QuarantineEnded, WorkerStuck, TaskIsolated),
        )
        # Polling causes no network traffic, so poll often enough to report a stuck thread before the next heartbeat.
        poll_s = min(self._context.heartbeat.interval_s / 2, self._context.timings.stuck_grace_s)
        try:
            while self._context.executors:
                changed.clear()
                self._heartbeat.loads = await loads_of(self.ctx.system, self._context.executors)
                # Heartbeats include the executors' load, but executors start after this actor. Poll frequently until
                # they reply.
                wait_s = poll_s if self._heartbeat.loads else TICK_S
                with anyio.move_on_after(wait_s):
                    await changed.wait()
        finally:
            unsubscribe()

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        self._unsubscribe()
        # After a crash, leave the last heartbeat to expire, so that other processes can detect the crash.
        self._heartbeat.is_leaving = self.ctx.stop_requested
        self._heartbeat.stopped.set()
        # Do not wait long, because the thread may be blocked on an unavailable store. It is a daemon thread, so it does
        # not prevent the process from exiting. Withdrawing takes four round trips, and reconnecting about four more.
        wait_s = min(1.0 + 8 * self._heartbeat.publisher.round_trip_s, MAX_WITHDRAW_S)
        with anyio.move_on_after(wait_s, shield=True):
            await run_abandonable(self._heartbeat.thread.join, wait_s)


def tree(context: RoleContext) -> SupervisorSpec:
    return SupervisorSpec(
        id="heartbeat",
        exceeded="pause",
        intensity=context.intensity,
        backoff=context.backoff,
        children=(ChildSpec(id="beat", factory=partial(HeartbeatActor, context)),),
    )
