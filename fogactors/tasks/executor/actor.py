"""The actor that runs a worker's tasks.

It reports events to the state machine in `state.py`, and carries out the resulting instructions. The actor is not
restarted when the broker connection is lost, so its tasks keep running. When it is stopped, it drains: running tasks
get `drain_s` seconds to finish, and all other tasks are requeued without using an attempt.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, cast

import anyio
from anyio.abc import TaskGroup

from fogactors.bus.base import UNCOUNTED_REQUEUE, Bus, Delivery
from fogactors.core import Actor, Exit, StopRequested
from fogactors.errors import ChildCrashed, StartFailed, TaskDefinitionError
from fogactors.store import PAUSED_QUEUES, Store
from fogactors.tasks.capacity import Budget
from fogactors.tasks.context import current_node
from fogactors.tasks.data_loss import LossWatcher
from fogactors.tasks.events import TaskIsolated, TaskRedelivered, TaskStarted, ThreadAbandoned
from fogactors.tasks.executor.admission import Admission, Rejection, waited_s
from fogactors.tasks.executor.attempt import Attempt, intercept_task
from fogactors.tasks.executor.cancellations import Cancellations, Loader
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.crashes import RECYCLE_AFTER, CrashCounter, possible_crashes
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.holds import ResultHolds
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.inspection import Inspection, Inspector
from fogactors.tasks.executor.intake import Intake
from fogactors.tasks.executor.jobs import Jobs
from fogactors.tasks.executor.outcomes import (
    AttemptOutcome,
    Cancelled,
    FailedPermanently,
    NotRun,
    Outcome,
    Recycled,
    Returned,
    Succeeded,
)
from fogactors.tasks.executor.placements import Placements
from fogactors.tasks.executor.preparation import Preparer
from fogactors.tasks.executor.quarantine import Quarantine
from fogactors.tasks.executor.settle import Settler
from fogactors.tasks.executor.sources import QueueConsumer, Source
from fogactors.tasks.executor.state import STARTED, WAITING, Action, WorkerState
from fogactors.tasks.executor.statuses import StatusWriter
from fogactors.tasks.executor.store import GuardedStore
from fogactors.tasks.executor.stuck import StuckThreads
from fogactors.tasks.executor.transfers import ResultUploader
from fogactors.tasks.executor.watchdog import Watchdog
from fogactors.tasks.history import HistoryWriter
from fogactors.tasks.invoke import TimeLimits
from fogactors.tasks.middleware import installed
from fogactors.tasks.payloads.client import Payloads
from fogactors.tasks.payloads.private import current_directory
from fogactors.tasks.process.pool import ProcessPool
from fogactors.tasks.requests import (
    Activity,
    Cancel,
    Examine,
    GetLoad,
    GetStatus,
    HeldTaskStatus,
    Inspect,
    Pause,
    PauseState,
    Place,
    Refresh,
    Resume,
)
from fogactors.tasks.routes import TaskRoutes
from fogactors.tasks.slot import TaskSlot, current
from fogactors.tasks.task import Outline, Registry
from fogactors.tasks.threads import ThreadPool
from fogactors.tasks.tiers import Tiers
from fogactors.wire.calls import error_info
from fogactors.wire.ids import flow_of
from fogactors.wire.messages import Load, TaskMessage
from fogactors.wire.topology import Topology

KILL_S = 3.0
"""The timeout for cancelled work to stop, in seconds. This covers reaping a process and closing a channel."""

RESULT_BATCH: Final = 200
"""The maximum number of results per store request, so that no request blocks the store for long."""
RESULT_BATCH_BYTES: Final = 256 * 1024
"""The total size of return values that fills a batch. It is limited because requests also use the store's memory."""
COLLECT_S: Final = 0.005
BUSY_PER_S: Final = 2000
"""The throughput, in tasks per second, above which results are batched for `COLLECT_S` before they are stored.

The overhead of one store request is about the cost of storing ten results.
"""
PIN_AFTER: Final = 2
"""The number of republishes after which a full worker keeps a task instead of returning it to the broker.

This applies only before RabbitMQ 4.3, and only to tasks that declare `cpu` or `memory_mb`.
"""
HIGH_PIN_AFTER: Final = 20
"""The limit that replaces `PIN_AFTER` for high-priority tasks, which full workers requeue within milliseconds."""
MIN_SLEEP_S: Final = 0.001
"""The resolution of the event loop's timers, in seconds."""
PREPARE_RETRY_S: Final = 5.0
"""The delay after a failure to prepare the child processes, in seconds."""

PAUSED: Final = "paused"
DRAINING: Final = "draining"

_log: Final = logging.getLogger("fogactors.processes")

_TICK = object()
"""The message that triggers periodic housekeeping."""


class TierExecutor(Actor[Any]):
    """The executor of one worker.

    Args:
        config: The worker's name, capacity, routes and limits.
        bus: The broker connection. Another actor opens it, and reopens it when it is lost.
        store: The store client.
        registry: The tasks to run.
        tiers: All tiers.
        create_pool: Creates the process pool, which the executor closes when it exits.
        hooks: The classes of the features' hooks, in the order in which they are called.
        pause_state: The pauses that were in effect before a restart.
        budget: The capacity to share with other executors in this process. By default, it is not shared.
        ready: If given, the executor prepares its child processes before it takes tasks, and then sets this event.
    """

    def __init__(
        self,
        config: ExecutorConfig,
        bus: Bus,
        store: Store,
        registry: Registry,
        tiers: Tiers,
        create_pool: Callable[[], ProcessPool],
        hooks: Sequence[type[ExecutorHooks]] = (),
        pause_state: PauseState | None = None,
        budget: Budget | None = None,
        ready: anyio.Event | None = None,
    ) -> None:
        self._config = config
        self._bus = bus
        self._store = store
        self._registry = registry
        self._tiers = tiers
        self._routes = config.routes or TaskRoutes(tiers.names)
        self._capacity = config.capacity_in(tiers)
        self._hook_classes = hooks
        self._ready = ready
        self._create_pool = create_pool
        self._pause_state = pause_state or PauseState()
        self._placements = Placements(bus, store, config, tiers, self._routes, self._add_sources)
        self._state = WorkerState[HeldTask](
            budget or Budget(self._capacity.size),
            self._placements.tier_sources(),
            self._schedule_step,
            config.lookahead,
        )
        self._history = HistoryWriter(store, config.worker) if config.history else None
        self._cancelled = Cancellations(bus, store, config, lambda: self._cancel(self._cancelled.should_stop))
        self._paused_queues = Loader(self._load_paused_queues, config.timings)
        self._succeeded: list[tuple[HeldTask, Succeeded]] = []
        self._is_recording = False
        self._is_step_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._drained: anyio.Event | None = None
        self._actions: dict[Action, Callable[[HeldTask], object]] = {
            "prepare": lambda held: self._jobs.start(self._prepare(held)),
            "run": self._start_running,
            "interrupt": self._interrupt,
            "resume": self._resume,
            "detach": self._detach,
            "rejoin": self._register_started,
            "settle": self._start_settling,
            "forget": self._forget,
        }

    # -- lifecycle

    async def on_start(self) -> None:
        config = self._config
        state = self._state
        self._emit = emit = self.ctx.system.events.emit  # Skip the wrappers on the hot path.
        self._now = self.ctx.system.clock
        self._worker = config.worker
        current_node.set(config.node)  # Set this before creating `Jobs`, which copies the context.
        self._jobs = Jobs(self.ctx.mailbox.put_system)
        self._limits = TimeLimits()
        self._pool = self._create_pool()
        self._pool.modules = [each.module for each in self._registry.definitions() if each.mode == "process"]
        self._threads = ThreadPool()
        retry_s = config.timings.payload_result_s
        payloads = Payloads(self._store, config.payloads, config.timings, scope=config.scope, retry_s=retry_s)
        uploader = ResultUploader(payloads, config)
        memory_mb = self._capacity.size.memory_mb
        self._attempt = Attempt(
            self._pool, self._threads, self._limits, uploader, memory_mb, self.ctx.system.rng, self._replace
        )
        self._guarded = guarded = GuardedStore(self._store, config, emit)
        self._holds = ResultHolds(self._store, config, emit)
        self._crashes = CrashCounter(guarded, config.worker)
        context = ExecutorContext(
            config=config,
            bus=self._bus,
            store=self._store,
            guarded=guarded,
            payloads=payloads,
            registry=self._registry,
            tiers=self._tiers,
            jobs=self._jobs,
            crashes=self._crashes,
            history=self._history,
            emit=emit,
            changed=self._schedule_step,
            is_cancelled=self._cancelled.has_id,
            wake=self._wake,
            stop=self._stop,
        )
        self._hooks = [each(context) for each in self._hook_classes]
        self._admission = Admission(context, self._hooks)
        self._settler = Settler(context, self._routes)
        self._loss = LossWatcher(self._store, config.worker, emit, config.timings)
        self._preparer = Preparer(config, guarded, self._crashes)
        self._inspector = Inspector(context, state, self._settler.passed_on, self._now)
        self._statuses = StatusWriter(self._inspector, self._store, config.timings)
        self._intake = Intake(context, state, self._routes.topology, self._admit)
        self._stuck = StuckThreads(state, config, emit)
        self._quarantine = Quarantine(context, state)
        self._watchdog = Watchdog(context, state.sources, self._on_stalled)
        state.pause_queues(self._pause_state.queues)
        if self._pause_state.paused:
            state.block(PAUSED)

    async def run(self) -> None:
        end: Exception | None = None
        async with anyio.create_task_group() as tasks:
            try:
                self._start_services(tasks)
                self.ctx.send_every(self._config.timings.executor_tick_s, _TICK)
                await super().run()
            except Exception as error:
                end = error
                if isinstance(end, StopRequested):
                    end = await self._drain() or end
            finally:
                self._limits.close()
                self._threads.close()
                if self._timer is not None:
                    self._timer.cancel()
                with anyio.CancelScope(shield=True):
                    await self._jobs.close(KILL_S)
                    for hooks in self._hooks:
                        await hooks.flush()
            tasks.cancel_scope.cancel()
        if end is not None:
            raise end

    def _start_services(self, tasks: TaskGroup) -> None:
        tasks.start_soon(self._cancelled.run)
        tasks.start_soon(self._cancelled.watch, self._long_running)
        tasks.start_soon(self._loss.run, self._cancelled.refresh, lambda: bool(self._cancelled))
        tasks.start_soon(self._paused_queues.run)
        tasks.start_soon(self._placements.run)
        tasks.start_soon(self._placements.poll)
        tasks.start_soon(self._placements.search_broker)
        tasks.start_soon(self._follow_connection)
        tasks.start_soon(self._watchdog.run)
        for hooks in self._hooks:
            tasks.start_soon(hooks.run)
        tasks.start_soon(self._statuses.run)
        if self._history is not None:
            # Each write includes the running tasks, so the last write of a killed process shows that it was busy.
            tasks.start_soon(self._history.run, lambda: self._settler.record_running(self._state.tasks))

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        # Clean up concurrently, so that a slow broker does not keep the child processes alive.
        with anyio.move_on_after(KILL_S, shield=True):
            async with anyio.create_task_group() as cleanup:
                cleanup.start_soon(self._pool.close)
                for hooks in self._hooks:
                    cleanup.start_soon(hooks.close)
                cleanup.start_soon(self._statuses.close)
                cleanup.start_soon(self._cancelled.close)
                if self._history is not None:
                    cleanup.start_soon(self._history.close)
                # Keep the registrations so that a kill counts as a crash, because a task may have caused the kill.
                if exit.kind != "killed":
                    with suppress(Exception):
                        await self._crashes.release_all()
                # Close the consumers last, because the broker then redelivers their tasks to other workers.
                cleanup.start_soon(self._intake.close)
        self._state.close()

    async def handle(self, message: Any) -> Load | Inspection | HeldTaskStatus | Activity | None:
        match message:
            case GetLoad():
                return self._inspector.load()
            case Inspect():
                return self._inspector.inspect()
            case GetStatus(task_id):
                return self._inspector.status_of(task_id)
            case Examine(task_id, with_stack):
                return await self._inspector.examine(task_id, self._attempt.stack_of if with_stack else None)
            case Cancel(task_id, generation):
                status = self._inspector.status_of(task_id)
                self._cancelled.add(task_id, generation)
                for hooks in self._hooks:
                    hooks.cancelled(task_id)
                self._loss.touch()
                self._cancel(lambda task: task_id in (task.id, flow_of(task)))
                remembered = self._inspector.pop_cancelled(task_id)
                return status or remembered
            case Refresh():
                self._jobs.start(self._cancelled.catch_up())
                self._paused_queues.refresh()
                self._placements.refresh()
            case Place(placement):
                self._placements.add(placement)
            case Pause() | Resume():
                self._pause_state.paused = isinstance(message, Pause)
                self._pause_state.on_change()
                (self._state.block if self._pause_state.paused else self._state.unblock)(PAUSED)
                self._step()
            case Exception():  # One of the executor's jobs failed, which indicates a bug in fogactors.
                raise message
            case _ if message is _TICK:
                self._housekeeping()
            case _:
                pass
        return None

    def _long_running(self) -> list[TaskMessage]:
        since = self._now() - self._config.timings.executor_tick_s
        return [held.task for held in self._state.tasks if held.stage in STARTED and held.since <= since]

    def _housekeeping(self) -> None:
        now = self._now()
        for held in tuple(self._state.tasks):
            if held.stage in WAITING and now - held.since > self._config.max_wait_s(held.limit_s):
                self._state.stop(held, Returned("it would exceed the broker's consumer timeout"), now)
            elif held.stage in STARTED and now - held.since >= self._config.timings.executor_tick_s:
                self._register_started(held)
            if held.handles and (handles := self._holds.due(held, now)):
                self._jobs.start(self._holds.hold(held, handles))
        self._state.regroup_limited(now)
        for hooks in self._hooks:
            hooks.tick()
        self._stuck.check()
        self._quarantine.tick()
        self._flush_crashes()
        if self._guarded.is_unavailable:  # An idle executor must also detect the store's recovery.
            self._jobs.start(self._guarded.probe())
        elif self._guarded.clock.needs_measurement:
            self._jobs.start(self._guarded.read_clock())
        self._schedule_step()

    async def _prepare_pool(self, ready: anyio.Event) -> None:
        while not ready.is_set():
            try:
                await self._pool.prepare()
                ready.set()
            except (StartFailed, ChildCrashed) as error:
                _log.error("the worker cannot take tasks yet: %s", error)
                await anyio.sleep(PREPARE_RETRY_S)

    async def _follow_connection(self) -> None:
        """Wait until tasks can run, then notify the state machine whenever the broker connection is opened or lost."""
        if self._ready is not None:
            await self._prepare_pool(self._ready)
        await self._guarded.read_clock()
        while True:
            async with anyio.create_task_group() as outage:
                outage.start_soon(self._cancelled.poll)  # Running tasks continue, but no command can reach them.
                await self._bus.wait_open()
                outage.cancel_scope.cancel()
            # Commands may have been missed during the outage, so look them up before taking any tasks.
            async with anyio.create_task_group() as catching_up:
                catching_up.start_soon(self._cancelled.catch_up_after_connect, self.ctx.emit)
                with anyio.move_on_after(self._store.round_trip.extend(self._config.timings.store_timeout_s)):
                    async with anyio.create_task_group() as loading:
                        loading.start_soon(self._paused_queues.reload)
                        loading.start_soon(self._placements.reload)
            self._state.connected(self._now())
            self._schedule_step()
            await self._bus.wait_lost()
            self._state.disconnected(self._now())
            self._schedule_step()

    def _add_sources(self, sources: list[Source[HeldTask]], topology: Topology) -> None:
        self._intake.declare_for(sources, topology)
        self._state.sources += sources
        self._state.pause_queues(self._pause_state.queues)
        self._schedule_step()

    # -- the state machine's instructions

    def _schedule_step(self) -> None:
        """Schedule a single state machine step for all the events in this iteration of the event loop."""
        if not self._is_step_scheduled:
            self._is_step_scheduled = True
            self._jobs.call_soon(self._step)

    def _step(self) -> None:
        self._is_step_scheduled = False
        state = self._state
        now = self._now()
        actions = self._actions
        state.round_trip_s = max(self._bus.round_trip_s, self._store.round_trip.seconds)
        for instruction in state.step(now):
            if isinstance(instruction, tuple):
                actions[instruction[0]](instruction[1])
            else:
                self._jobs.start(self._intake.carry_out(instruction))
        if state.tasks:
            self._statuses.wake()
        if state.wake_at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = state.wake_at
            self._timer = self._jobs.loop.call_later(max(state.wake_at - now, MIN_SLEEP_S), self._on_timer)
        if self._drained is not None and state.is_idle:
            self._drained.set()

    def _on_timer(self) -> None:
        self._timer_at = math.inf
        self._schedule_step()

    # -- the path of a task: admit, prepare, run, settle and forget

    def _admit(self, subscription: QueueConsumer[HeldTask], delivery: Delivery) -> None:
        now = self._now()
        held = self._admission.read(subscription, delivery, now)
        if isinstance(held, Rejection):
            self._state.rejecting(subscription, now)
            if not self._jobs.is_closed:
                self._jobs.start(self._reject(held))
            return
        if delivery.redelivered and delivery.delivery_count:
            fields = held.event_fields(self._config.worker, self._config.now())
            self.ctx.emit(TaskRedelivered(**fields, failed_deliveries=delivery.delivery_count))
        if self._cancelled.should_stop(held.task):
            held.outcome = Cancelled(with_flow=self._cancelled.has_flow_of(held.task))
        elif delivery.redelivered and (delivery.delivery_count or 0) >= RECYCLE_AFTER:
            held.outcome = held.outcome or Recycled()
        # Before RabbitMQ 4.3, a returned task goes to the back of its queue, so a large task could starve.
        if held.task.hops >= PIN_AFTER and self._bus.version < UNCOUNTED_REQUEUE:
            is_due = subscription.source.priority != "high" or held.task.hops >= HIGH_PIN_AFTER
            held.is_pinned = is_due and (held.task.cpu is not None or held.task.memory_mb is not None)
        if delivery.redelivered and (attempt := self._state.attempt_of(held.key)) is not None:
            # The attempt is still in this process, so the redelivery does not indicate a new crash.
            held.crashes = attempt.crashes or attempt.task.crashes
        self._state.delivered(held, now)
        self._schedule_step()

    async def _reject(self, rejection: Rejection) -> None:
        self.ctx.emit(rejection.event(self._config.worker))
        await self._settler.reject(rejection.delivery, rejection.dead_letter, rejection.task)
        self._state.rejected(rejection.subscription, self._now())
        self._schedule_step()
        if rejection.task is not None:
            for hooks in self._hooks:
                hooks.rejected(rejection.task)

    async def _prepare(self, held: HeldTask) -> None:
        prepare = self._preparer.prepare_isolated if held is self._state.suspect else self._preparer.prepare
        try:
            verdict = await prepare(held)
        except Exception as error:  # A bug in fogactors must fail only this task.
            verdict = FailedPermanently("failed", error_info(error))
        self._state.prepared(held, verdict, self._now())
        self._schedule_step()
        if held.stage == "limited":
            for hooks in held.hooks:
                hooks.wait(held)
        elif held.stage == "isolated":
            crashes = possible_crashes(held)
            self.ctx.emit(TaskIsolated(**held.event_fields(self._config.worker, self._config.now()), crashes=crashes))
            self._flush_crashes()

    def _start_running(self, held: HeldTask) -> None:
        held.job = self._jobs.start(self._run(held), f"task {held.task.name} {held.task.id}")

    async def _run(self, held: HeldTask) -> None:
        slot = TaskSlot(held, self._suspend, self._request_resume, self._on_abandoned, self._jobs.loop)
        current.set(slot)
        current_directory.set(slot.directory)
        for hooks in held.hooks:
            hooks.enter(held)
        if self._quarantine.suspects:
            held.outcome = held.outcome or self._quarantine.check_start(held)
        outcome = held.outcome or await self._execute(held, slot)
        self._quarantine.record(held, outcome)
        if held.stuck_threads:
            for hooks in held.hooks:
                await hooks.stuck(held)
        else:
            self._release(held, slot)
        # If the job group is closed, the executor is exiting and the broker will redeliver the task.
        if not self._jobs.is_closed:
            self._state.finished(held, outcome, self._now(), is_stuck=held.stuck_threads > 0)
            self._schedule_step()

    async def _execute(self, held: HeldTask, slot: TaskSlot) -> Outcome:
        """Run one attempt until it finishes or is interrupted, and return its outcome."""
        task = held.task
        source = held.subscription.source
        config = self._config
        held.started = now = config.now()
        self._emit(
            TaskStarted(
                at=now,
                worker=self._worker,
                task_id=task.id,
                name=task.name,
                queue_tier=source.tier,
                priority=source.priority,
                attempt=task.attempt,
                traceparent=task.traceparent,
                wait_s=waited_s(task, now),
            )
        )
        if installed:
            held.interceptor = intercept_task(task, source.queue, held.definition, is_started=True)
        try:
            outcome = await self._attempt.run(held, slot)
        except asyncio.CancelledError:
            if held.outcome is None:  # The executor itself is exiting.
                raise
            return held.outcome
        except Exception as error:  # This is a bug in fogactors. The task's own exceptions are returned as outcomes.
            outcome = FailedPermanently("failed", error_info(error))
        finally:
            held.job = None
            held.finished = config.now()
        # An interrupted attempt may have failed only because of the interruption.
        return outcome if held.outcome is None or isinstance(outcome, Succeeded) else held.outcome

    async def _replace(self, task: TaskMessage, returned: Outline) -> AttemptOutcome:
        for hooks in self._hooks:
            if outcome := await hooks.replace(task, returned):
                return outcome
        raise TaskDefinitionError(f"task {task.name} returned a flow, but this worker does not run flows")

    def _release(self, held: HeldTask, slot: TaskSlot) -> None:
        slot.is_over = True
        slot.directory.close()
        for hooks in held.hooks:
            hooks.finished(held)

    def _start_settling(self, held: HeldTask) -> None:
        outcome = held.outcome
        can_batch = not held.needs_preparation or held.can_batch_result
        if not isinstance(outcome, Succeeded) or not can_batch or held.result is not None:
            self._jobs.start(self._settle(held))
        elif held.definition.at_most_once:  # A crash while waiting for a batch would make the task a dead letter.
            self._jobs.start(self._record_batch([(held, outcome)]))
        else:
            self._succeeded.append((held, outcome))
            if not self._is_recording:
                self._is_recording = True
                self._jobs.start(self._record_results())

    async def _record_results(self) -> None:
        """Record successful results in batches. Results that arrive during one request form the next batch."""
        is_busy = self._state.rate > BUSY_PER_S
        while self._succeeded:
            if is_busy and len(self._succeeded) < RESULT_BATCH:
                await asyncio.sleep(COLLECT_S)
            batch, self._succeeded = _split_batch(self._succeeded)
            is_cut = len(batch) < RESULT_BATCH and bool(self._succeeded)
            await self._record_batch(batch)
            is_busy = not is_cut
        self._is_recording = False

    async def _record_batch(self, batch: list[tuple[HeldTask, Succeeded]]) -> None:
        settled: set[HeldTask] = set()
        with suppress(Exception):  # One task caused this error, and it must not affect the others.
            await self._settler.settle_successes(batch, settled.add)
        state = self._state
        now = self._now()
        for held, _ in batch:
            if held in settled:
                state.settled(held, now)
            else:
                self._jobs.start(self._settle(held))
        self._schedule_step()
        self._loss.touch()

    async def _settle(self, held: HeldTask) -> None:
        outcome = cast("Outcome", held.outcome)
        if held.started is not None:
            await self._crashes.recount(held)
        is_recorded = await self._settler.settle(held, outcome)
        for hooks in held.hooks:
            hooks.settled(held, outcome)
        self._loss.touch()
        self._state.settled(held, self._now(), is_recorded=is_recorded)
        self._schedule_step()

    def _forget(self, held: HeldTask) -> None:
        if held.needs_preparation or held.subscription.is_lost or self._crashes.is_registered(held):
            (self._detach if held.subscription.is_lost else self._crashes.forget)(held)
        for hooks in held.hooks:
            hooks.forget(held)
        if held.has_holds:
            self._jobs.start(self._holds.release(held))

    # -- lost deliveries

    def _detach(self, held: HeldTask) -> None:
        self._crashes.release(held)
        self._jobs.call_soon(self._flush_crashes)

    def _register_started(self, held: HeldTask) -> None:
        if held.finished is None and not self._crashes.is_registered(held):
            self._jobs.start(self._crashes.register_started(held))

    def _flush_crashes(self) -> None:
        if self._crashes.needs_flush:
            self._jobs.start(self._crashes.flush())

    def _on_stalled(self, source: Source[HeldTask]) -> None:
        self._state.stalled(source, self._now())
        self._schedule_step()

    # -- stopping tasks

    def _cancel(self, which: Callable[[TaskMessage], bool]) -> None:
        for held in [held for held in self._state.tasks if which(held.task)]:
            self._inspector.remember_cancelled(held)
            self._stop(held, Cancelled(with_flow=self._cancelled.has_flow_of(held.task)))

    def _stop(self, held: HeldTask, outcome: Outcome) -> None:
        self._state.stop(held, outcome, self._now())
        self._schedule_step()

    def _interrupt(self, held: HeldTask) -> None:
        # A job that has not started yet sees the outcome and skips the function.
        if held.job is not None and held.started is not None:
            self._limits.cancel(held.job)

    def _on_abandoned(self, held: HeldTask, slot: TaskSlot) -> Callable[[], None]:
        """Record that a task's thread cannot be stopped. Return the function to call when the thread exits."""

        def on_exit() -> None:
            held.stuck_threads -= 1
            # A task can keep running after it abandons a step's thread, so check that the task has finished.
            if not held.stuck_threads and held.finished is not None:
                self._release(held, slot)
                self._state.thread_exited(held)
                self._schedule_step()

        held.stuck_threads += 1
        self.ctx.emit(ThreadAbandoned(**held.event_fields(self._config.worker, self._config.now())))
        return on_exit

    # -- tasks that wait for something else

    def _wake(self, held: HeldTask) -> None:
        self._state.wake(held, self._now())
        self._schedule_step()

    def _suspend(self, held: HeldTask) -> None:
        self._resume(held)  # Withdraw any pending request to resume the task.
        self._state.suspend(held)
        self._schedule_step()

    def _request_resume(self, held: HeldTask) -> anyio.Event:
        """Request capacity for a suspended task. The event is set when the request is granted or withdrawn."""
        held.resumed = resumed = held.resumed or anyio.Event()
        self._state.resume(held)
        self._schedule_step()
        return resumed

    def _resume(self, held: HeldTask) -> None:
        if held.resumed is not None:
            held.resumed.set()
            held.resumed = None

    # -- pausing and draining

    async def _load_paused_queues(self) -> None:
        self._pause_state.queues = await self._store.members(PAUSED_QUEUES)
        self._state.pause_queues(self._pause_state.queues)
        self._schedule_step()

    async def _drain(self) -> Exception | None:
        """Finish or requeue all tasks within `drain_s` plus `KILL_S`. Return any error that ended the drain early.

        The executor keeps handling messages, because operators can inspect and cancel tasks during a drain.
        """
        failure: Exception | None = None
        async with anyio.create_task_group() as drain:

            async def until(end: Callable[[], Awaitable[object]]) -> None:
                nonlocal failure
                try:
                    await end()
                except Exception as error:
                    # Catch the error here, or the task group would wrap it in an `ExceptionGroup`.
                    failure = error
                drain.cancel_scope.cancel()

            drain.start_soon(until, self._handle_messages)
            drain.start_soon(until, self._finish_tasks)
        return failure

    async def _handle_messages(self) -> None:
        while True:
            with suppress(StopRequested):
                await super().run()

    async def _finish_tasks(self) -> None:
        self._drained = anyio.Event()
        self._guarded.is_draining = True
        self._state.block(DRAINING)
        self._step()
        with anyio.move_on_after(self._config.drain_s):
            await self._drained.wait()
        for held in tuple(self._state.tasks):
            self._stop(held, NotRun("it did not finish before the drain timeout"))
        with anyio.move_on_after(KILL_S):
            await self._drained.wait()
            if self._bus.is_open:  # Let the remaining jobs advance their flows.
                await self._jobs.wait_idle(KILL_S)


def _split_batch(
    succeeded: list[tuple[HeldTask, Succeeded]],
) -> tuple[list[tuple[HeldTask, Succeeded]], list[tuple[HeldTask, Succeeded]]]:
    """Split results into the next batch and the rest. The results in a batch have the same time to live."""
    batch = list[tuple[HeldTask, Succeeded]]()
    skipped = list[tuple[HeldTask, Succeeded]]()
    size = 0
    ttl_s = succeeded[0][0].task.result_ttl
    for each in succeeded[:RESULT_BATCH]:
        if size < RESULT_BATCH_BYTES and each[0].task.result_ttl == ttl_s:
            batch.append(each)
            size += len(each[1].value)
        else:
            skipped.append(each)
    return batch, skipped + succeeded[RESULT_BATCH:]
