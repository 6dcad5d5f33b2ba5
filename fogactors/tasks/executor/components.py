"""Create the parts of an executor, connect them to each other, and start and stop them."""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import anyio
from anyio.abc import TaskGroup
from msgspec import Struct

from fogactors.bus.base import Bus
from fogactors.core import ActorSystem
from fogactors.errors import ChildCrashed, StartFailed
from fogactors.payloads.client import Payloads
from fogactors.store import Store
from fogactors.tasks.data_loss import LossWatcher
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import Tiers
from fogactors.tasks.executor.admission import Admission
from fogactors.tasks.executor.attempt import Attempt
from fogactors.tasks.executor.cancellations import Cancellations
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.connection import ConnectionMonitor
from fogactors.tasks.executor.crashes import CrashCounter
from fogactors.tasks.executor.drain import KILL_S
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.holds import ResultHolds
from fogactors.tasks.executor.hooks import CreateHooks, ExecutorContext
from fogactors.tasks.executor.inspection import Inspector
from fogactors.tasks.executor.intake import Attach, Consume, Deliver, Intake, StoredSource
from fogactors.tasks.executor.jobs import Jobs
from fogactors.tasks.executor.outcomes import Outcome
from fogactors.tasks.executor.pauses import Pauses
from fogactors.tasks.executor.placements import Placements
from fogactors.tasks.executor.preparation import Preparer
from fogactors.tasks.executor.quarantine import Quarantine
from fogactors.tasks.executor.runner import Runner
from fogactors.tasks.executor.settle import Settler
from fogactors.tasks.executor.sources import Source
from fogactors.tasks.executor.state import STARTED, WorkerState
from fogactors.tasks.executor.statuses import StatusWriter
from fogactors.tasks.executor.store import GuardedStore
from fogactors.tasks.executor.stuck import StuckThreads
from fogactors.tasks.executor.transfers import ResultUploader
from fogactors.tasks.executor.watchdog import Watchdog
from fogactors.tasks.history import HistoryWriter
from fogactors.tasks.requests import PauseState
from fogactors.tasks.run.capacity import Budget
from fogactors.tasks.run.invoke import TimeLimits
from fogactors.tasks.run.process.pool import ProcessPool
from fogactors.tasks.run.threads import ThreadPool
from fogactors.wire.messages import TaskMessage
from fogactors.wire.topology import Topology

PREPARE_RETRY_S: Final = 5.0
"""The delay after a failure to prepare the child processes, in seconds."""

_log: Final = logging.getLogger("fogactors.processes")


class ExecutorSetup(Struct, frozen=True, kw_only=True):
    """The arguments of a `TierExecutor`, which documents them."""

    config: ExecutorConfig
    bus: Bus
    store: Store
    registry: Registry
    tiers: Tiers
    create_pool: Callable[[], ProcessPool]
    hooks: Sequence[CreateHooks]
    pause_state: PauseState
    budget: Budget
    ready: anyio.Event | None


class ExecutorCallbacks(Struct, frozen=True, kw_only=True):
    """The functions through which the components notify the executor. None of them blocks.

    Attributes:
        changed, wake, stop: See `ExecutorContext`.
        delivered: Receives each delivery.
        stalled: Receives a queue whose consumers must be replaced.
        cancellations_changed: Called when more tasks may have been cancelled.
    """

    changed: Callable[[], None]
    wake: Callable[[HeldTask], None]
    stop: Callable[[HeldTask, Outcome], None]
    delivered: Deliver
    stalled: Callable[[Source[HeldTask]], None]
    cancellations_changed: Callable[[], None]


class Components:
    """The parts of one executor. Each part receives only the other parts that it needs."""

    def __init__(self, setup: ExecutorSetup, system: ActorSystem, jobs: Jobs, callbacks: ExecutorCallbacks) -> None:
        config = setup.config
        routes = config.routes or TaskRoutes(setup.tiers.names)
        self._ready = setup.ready
        self._clock = system.clock

        # The state that the other parts share.
        self.placements = Placements(setup.bus, setup.store, config, setup.tiers, routes, self._add_sources)
        self.cancellations = Cancellations(setup.bus, setup.store, config, callbacks.cancellations_changed)
        sources = self.placements.tier_sources()
        state = WorkerState[HeldTask](setup.budget, sources, callbacks.changed, config.lookahead, config.devices)
        context = _create_context(setup, system.events.emit, jobs, callbacks, self.cancellations, self._attach)
        self.state = state
        self.context = context
        features = [create(context) for create in setup.hooks]
        self.hooks = [hooks for feature in features for hooks in (feature, *feature.companions)]

        # The path of a task.
        self.intake = Intake(context, state, routes.topology, callbacks.delivered)
        self.admission = Admission(context, self.hooks, routes)
        self.preparer = Preparer(config, context.guarded, context.crashes)
        self.attempt = Attempt(
            pool=_create_pool(setup),
            threads=ThreadPool(),
            limits=TimeLimits(),
            uploader=ResultUploader(context.payloads, config),
            memory_mb=config.capacity_in(setup.tiers).size.memory_mb,
            rng=system.rng,
            hooks=self.hooks,
        )
        self.quarantine = Quarantine(context, state)
        self.runner = Runner(context, state, self.attempt, self.quarantine, system.clock)
        self.settler = Settler(context, routes)

        # Monitoring and maintenance.
        self.pauses = Pauses(context, state, setup.pause_state)
        self.holds = ResultHolds(setup.store, config, context.emit)
        self.loss = LossWatcher(setup.store, config.worker, context.emit, config.timings)
        self.inspector = Inspector(context, state, self.settler.passed_on, self.runner.started, system.clock)
        self.statuses = StatusWriter(self.inspector, setup.store, config.timings)
        self.stuck_threads = StuckThreads(state, config, context.emit)
        self._watchdog = Watchdog(context, state.sources, callbacks.stalled)
        loaders = (self.pauses, self.placements)
        self._connection = ConnectionMonitor(context, state, self.cancellations, loaders, system.clock)

    def start(self, group: TaskGroup) -> None:
        """Start the background work, which runs until the task group is cancelled."""
        group.start_soon(self.cancellations.run)
        group.start_soon(self.cancellations.watch, self._long_running)
        group.start_soon(self.loss.run, self.cancellations.refresh, lambda: bool(self.cancellations))
        group.start_soon(self.pauses.run)
        group.start_soon(self.placements.run)
        group.start_soon(self.placements.poll)
        group.start_soon(self.placements.search_broker)
        group.start_soon(self.intake.keep_declared)
        group.start_soon(self._connect_when_ready)
        group.start_soon(self._watchdog.run)
        for hooks in self.hooks:
            group.start_soon(hooks.run)
        group.start_soon(self.statuses.run)
        if self.context.history is not None:
            # Each write includes the running tasks, so the last write of a killed process shows that it was busy.
            group.start_soon(self.context.history.run, lambda: self.settler.record_running(self.state.tasks))

    async def stop_jobs(self) -> None:
        """Cancel the remaining attempts and other jobs, and let the features finish their writes."""
        self.attempt.limits.close()
        self.attempt.threads.close()
        with anyio.CancelScope(shield=True):
            await self.context.jobs.close(KILL_S)
            for hooks in self.hooks:
                await hooks.flush()

    async def close(self, *, was_killed: bool) -> None:
        """Release all resources."""
        # Clean up concurrently, so that a slow broker does not keep the child processes alive.
        with anyio.move_on_after(KILL_S, shield=True):
            async with anyio.create_task_group() as cleanup:
                cleanup.start_soon(self.attempt.pool.close)
                for hooks in self.hooks:
                    cleanup.start_soon(hooks.close)
                cleanup.start_soon(self.statuses.close)
                cleanup.start_soon(self.settler.close)
                cleanup.start_soon(self.cancellations.close)
                if self.context.history is not None:
                    cleanup.start_soon(self.context.history.close)
                # Keep the registrations so that a kill counts as a crash, because a task may have caused the kill.
                if not was_killed:
                    with suppress(Exception):  # The remaining cleanup must run even if the store is unavailable.
                        await self.context.crashes.release_all()
                # Close the consumers last, because the broker then redelivers their tasks to other workers.
                cleanup.start_soon(self.intake.close)
        self.state.close()

    async def _connect_when_ready(self) -> None:
        """Wait until tasks can run, and then follow the broker connection."""
        while self._ready is not None and not self._ready.is_set():
            try:
                await self.attempt.pool.prepare()
                self._ready.set()
            except (StartFailed, ChildCrashed) as error:
                _log.error("the worker cannot take tasks yet: %s", error)
                await anyio.sleep(PREPARE_RETRY_S)
        await self.context.guarded.read_clock()
        await self._connection.run()

    def _add_sources(self, sources: list[Source[HeldTask]], topology: Topology) -> None:
        self.intake.declare_for(sources, topology)
        self.state.sources += sources
        self.pauses.apply_to_queues()
        self.context.changed()

    def _attach(self, queue: str, consume: Consume) -> StoredSource | None:
        return self.intake.attach(queue, consume)

    def _long_running(self) -> list[TaskMessage]:
        since = self._clock() - self.context.config.timings.executor_tick_s
        return [held.task for held in self.state.tasks if held.stage in STARTED and held.since <= since]


def _create_context(
    setup: ExecutorSetup,
    emit: Callable[[object], None],
    jobs: Jobs,
    callbacks: ExecutorCallbacks,
    cancellations: Cancellations,
    attach: Attach,
) -> ExecutorContext:
    config = setup.config
    store = setup.store
    guarded = GuardedStore(store, config, emit)
    retry_s = config.timings.payload_result_s
    history = HistoryWriter(store, config.worker, config.writer) if config.history else None
    return ExecutorContext(
        config=config,
        bus=setup.bus,
        store=store,
        guarded=guarded,
        payloads=Payloads(store, config.payloads, config.timings, scope=config.scope, retry_s=retry_s),
        registry=setup.registry,
        tiers=setup.tiers,
        jobs=jobs,
        crashes=CrashCounter(guarded, config.worker),
        history=history,
        emit=emit,
        changed=callbacks.changed,
        is_cancelled=cancellations.has_id,
        wake=callbacks.wake,
        stop=callbacks.stop,
        attach=attach,
    )


def _create_pool(setup: ExecutorSetup) -> ProcessPool:
    pool = setup.create_pool()
    pool.modules = [definition.module for definition in setup.registry.definitions() if definition.mode == "process"]
    return pool
