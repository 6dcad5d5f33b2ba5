"""The actor that runs tasks inside one resource tier.

It puts deliveries into its run queue, starts the tasks that `policy.choose` selects, and leaves each outcome to the
`Settler`. On a stop it drains: running tasks get `drain_s` to finish, and all others are handed back without counting
an attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, cast

import anyio
from anyio.abc import TaskGroup

from fogactors.bus.base import Bus, Delivery
from fogactors.calls import error_info, is_json
from fogactors.core import Actor, Exit, StopRequested, Timer
from fogactors.errors import ActorError, BusError, TaskArgumentError, TaskDefinitionError
from fogactors.messages import TaskMessage
from fogactors.store import PAUSED_QUEUES, Store
from fogactors.store.flows import FLOW
from fogactors.tasks.events import QueueUnavailable, TaskIsolated, TaskStarted, TaskUnknown, ThreadAbandoned
from fogactors.tasks.executor.admission import (
    Admission,
    Rejection,
    UnknownTasks,
    early_by,
    expired_outcome,
    is_checked_later,
    is_suspect,
    is_unknown,
    may_have_run,
    waited_s,
)
from fogactors.tasks.executor.attempt import (
    Attempt,
    Cancelled,
    Crashed,
    FailedPermanently,
    Mismatch,
    NotRun,
    Outcome,
    Succeeded,
    error_of,
)
from fogactors.tasks.executor.budget import MemoryBudget
from fogactors.tasks.executor.cancellations import Cancellations, Loader
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.flows import FlowSteps, flow_of
from fogactors.tasks.executor.inspection import MAX_REPORTED_RUNNING, Inspection, machine
from fogactors.tasks.executor.intake import Intake, QueueSubscription, SubscribeFailed, SubscriptionLost
from fogactors.tasks.executor.jobs import Job, Jobs, TimeLimits
from fogactors.tasks.executor.limiter import Limiter
from fogactors.tasks.executor.policy import reserve, should_help
from fogactors.tasks.executor.run_queue import Load, RunQueue
from fogactors.tasks.executor.settle import HeldTask, Settler, event_fields, is_delayed
from fogactors.tasks.executor.store import GuardedStore
from fogactors.tasks.executor.watchdog import Watchdog
from fogactors.tasks.flows.advance import Advancer
from fogactors.tasks.history import HistoryWriter
from fogactors.tasks.process.pool import ProcessPool
from fogactors.tasks.requests import (
    Cancel,
    GetLoad,
    GetStatus,
    HeldTaskStatus,
    Inspect,
    Pause,
    PauseState,
    Refresh,
    Resume,
)
from fogactors.tasks.retry import MIN_STEP_S
from fogactors.tasks.routes import TaskRoutes
from fogactors.tasks.slot import TaskSlot, current
from fogactors.tasks.steps import StepClient, current_store
from fogactors.tasks.task import Limit, Registry
from fogactors.tasks.threads import ThreadPool
from fogactors.tasks.tiers import Tiers
from fogactors.tasks.times import delay_error
from fogactors.tasks.tracing import NO_SPAN, Span, handling
from fogactors.tasks.unknown import next_delay_s, unmatched

KILL_S = 3.0
"""Seconds that cancelled work may take to end: a process to be reaped, a channel to be closed."""

RESULT_BATCH: Final = 200
"""Results in one request to the store, so that none blocks it for long."""
COLLECT_S: Final = 0.005
BUSY_PER_S: Final = 2000
"""While more tasks than this end in a second, results are collected for `COLLECT_S`: a request costs as much as ten
results."""

_TICK = object()
"""Message to self: check the conditions that depend on time."""


class TierExecutor(Actor[Any]):
    """The executor of one tier on one node.

    The bus belongs to the link before it in the supervision tree. The process pool belongs to the executor, which makes
    a new one at each start.
    """

    def __init__(
        self,
        config: ExecutorConfig,
        bus: Bus,
        store: Store,
        registry: Registry,
        tiers: Tiers,
        create_pool: Callable[[], ProcessPool],
        pause_state: PauseState | None = None,
        memory: MemoryBudget | None = None,
    ) -> None:
        self._config = config
        self._pause_state = pause_state or PauseState()
        self._memory = memory.claimant(self._schedule_dispatch) if memory is not None and memory.total_mb else None
        self._bus = bus
        self._store = store
        self._tiers = tiers
        self._tier = tiers.get(config.tier)
        self._admission = Admission(registry, tiers, config)
        self._create_pool = create_pool
        self._queue = RunQueue(tiers, config.tier, config.guarantee_every, self._memory)
        self._free_since: float | None = None
        self._draining = False
        self._unknown = UnknownTasks(config.worker)
        self._suspect: HeldTask | None = None
        self._delivered: list[tuple[QueueSubscription, Delivery]] = []
        self._succeeded: list[tuple[HeldTask, Succeeded]] = []
        self._is_recording = False
        self._dispatch_scheduled = False
        self._finished = 0
        self._counted_since = 0.0
        self._throughput = 0.0
        self._start_timer: Timer | None = None
        self._history = HistoryWriter(store, config.worker) if config.history else None
        self._tasks: TaskGroup
        self._jobs: Jobs
        self._cancelled = Cancellations(store, lambda: self._cancel(self._cancelled.should_stop), config.timings)
        self._paused_queues = Loader(self._load_paused_queues, config.timings)

    # -- start, messages and stop

    async def on_start(self) -> None:
        config, now, emit = self._config, self.ctx.now, self.ctx.emit
        routes = config.routes or TaskRoutes(self._tiers.names)
        self._steps = StepClient(self._store, config.step_ttl_s, config.result_inline_bytes, config.timings)
        current_store.set(self._steps)  # before `Jobs` copies the context
        self._jobs = Jobs(self.ctx.mailbox.put_system)
        self._limits = TimeLimits()
        self._pool = self._create_pool()
        self._threads = ThreadPool()
        self._attempt = Attempt(
            self._pool,
            self._threads,
            inline_bytes=config.result_inline_bytes,
            time_limit_s=config.time_limit_s,
            rng=self.ctx.system.rng,
            limits=self._limits,
        )
        self._intake = Intake(
            self._bus,
            self._tiers,
            config.tier,
            prefetch=config.prefetch(self._tiers),
            deliver=self._deliver,
            post=self._post,
            wanted=lambda: self._bus.is_open and self._intake_block_reason is None,
            routes=routes,
            clock=now,
        )
        self._intake.paused = self._pause_state.queues
        self._queue.expected_s = self._intake.expected_s
        self._settler = Settler(
            self._bus,
            GuardedStore(
                self._store,
                worker=config.worker,
                emit=emit,
                now=config.now,
                result_ttl_s=config.result_ttl_s,
                timings=config.timings,
            ),
            worker=config.worker,
            emit=emit,
            now=config.now,
            publish_timeout_s=config.publish_timeout_s,
            retry_routing_key=routes.retry_routing_key,
            feed=config.feed,
            history=self._history,
        )
        self._limiter = Limiter(self._store, config, emit=emit, wake=self._wake, stop=self._on_permit_lost)
        advancer = Advancer(
            self._bus, self._store, config.now, config.result_ttl_s, config.worker, emit, self._history, config.timings
        )
        self._flows = FlowSteps(advancer, self._settler.store, self._jobs)
        self._watchdog = Watchdog(
            self._bus,
            self._intake,
            config.watchdog_s,
            clock=now,
            replace=self._replace,
            emit=emit,
            worker=config.worker,
        )

    async def run(self) -> None:
        end: Exception | None = None
        async with anyio.create_task_group() as tasks:
            self._tasks = tasks
            try:
                # Not in on_start: the executor must be up before its first delivery arrives.
                tasks.start_soon(self._cancelled.run)
                tasks.start_soon(self._paused_queues.run)
                tasks.start_soon(self._start_consuming)
                tasks.start_soon(self._watchdog.run)
                tasks.start_soon(self._limiter.listen)
                if self._history is not None:
                    tasks.start_soon(self._history.run)
                tick_s = self._config.timings.executor_tick_s
                tick_s = min(tick_s, max(self._config.help_after_s, 0.05)) if self._intake.can_help else tick_s
                self.ctx.send_every(tick_s, _TICK)
                await super().run()
            except Exception as error:
                end = error
                if isinstance(end, StopRequested):
                    end = await self._drain() or end
            finally:
                self._limits.close()
                self._threads.close()
                with anyio.CancelScope(shield=True):
                    await self._jobs.close(KILL_S)
            tasks.cancel_scope.cancel()
        if end is not None:
            raise end

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        # At the same time, so that a slow broker does not keep the processes alive.
        with anyio.move_on_after(KILL_S, shield=True):
            async with anyio.create_task_group() as deadline:
                deadline.start_soon(self._pool.close)
                deadline.start_soon(self._limiter.close)
                if self._history is not None:
                    deadline.start_soon(self._history.close)
                if exit.kind != "killed":  # a killed executor may hang in one of its tasks, so their starts count
                    with suppress(Exception):  # an error here must not keep the processes alive
                        await self._settler.release_starts()
                # Only now: closing the channels gives the tasks to other executors.
                deadline.start_soon(self._intake.close)
        if self._memory is not None:
            self._memory.close()

    async def handle(self, message: Any) -> Load | Inspection | HeldTaskStatus | None:
        match message:
            case GetLoad():
                return self._load()
            case Inspect():
                worker = self._config.worker
                running = self._queue.longest_running(MAX_REPORTED_RUNNING, worker, self._config.now(), self.ctx.now())
                return Inspection(worker, self._load(), self._intake_block_reason, running, machine())
            case GetStatus(task_id) | Cancel(task_id):
                now = self.ctx.now()
                where = self._queue.where(task_id, self._config.worker, self._config.now(), now)
                where = where or self._unknown.where(task_id, now)
                if isinstance(message, Cancel):
                    self._cancelled.add(task_id)
                    self._jobs.start(self._cancelled.look_up(task_id))
                    self._flows.forget(task_id)
                    self._cancel(lambda task: task_id in (task.id, flow_of(task)))
                return where
            case Refresh():
                self._cancelled.refresh()
                self._paused_queues.refresh()
            case Pause():
                await self._pause()
            case Resume():
                await self._resume()
            case SubscriptionLost(subscription, _):
                await self._reopen(subscription)
            case SubscribeFailed(source, error):
                at, worker = self._config.now(), self._config.worker
                self.ctx.emit(
                    QueueUnavailable(
                        at=at, worker=worker, queue_tier=source.tier, priority=source.priority, error=str(error)
                    )
                )
            case Exception():  # a job of the executor failed, which is a bug
                raise message
            case _ if message is _TICK:
                await self._start_or_stop_helping()
                self._requeue_overdue()
                self._adjust_prefetch()
                self._settler.record_running(self._queue.running)
                self._jobs.start(self._settler.store.check_recovery())
            case _:
                pass
        self._schedule_dispatch()
        return None

    def _load(self) -> Load:
        unknown = self._unknown.delayed_names(self.ctx.now())
        return self._queue.load(
            helping=self._intake.helping, unrecorded=self._settler.store.unrecorded, unknown=unknown
        )

    async def _start_consuming(self) -> None:
        await self._settler.store.read_clock()
        with anyio.move_on_after(self._config.timings.store_timeout_s):
            await self._cancelled.wait_loaded()
            await self._paused_queues.wait_loaded()
        if self._intake_block_reason is None and not self._intake.generation:
            self._intake.open_own(self._tasks)

    @property
    def _intake_block_reason(self) -> str | None:
        """The reason why the executor accepts no tasks; `None` while it accepts them."""
        if self._suspect is not None:
            return "another task must run alone"
        return "draining" if self._draining else "paused" if self._pause_state.paused else None

    def _requeue_reason(self, held: HeldTask) -> str | None:
        """Return why a task that was out of the run queue for a moment must not go there."""
        return "its queue is paused" if held.subscription.queue in self._intake.paused else self._intake_block_reason

    def _post(self, message: object) -> None:
        # Not through a ref, which could reach the next incarnation.
        with suppress(ActorError):
            self.ctx.mailbox.put_nowait(message)

    # -- the way of a task: delivered, admitted, started, run, recorded, settled

    def _deliver(self, subscription: QueueSubscription, delivery: Delivery) -> None:
        self._delivered.append((subscription, delivery))
        self._schedule_dispatch()

    def _schedule_dispatch(self) -> None:
        """Admit and start tasks, once for all changes of this turn of the event loop."""
        if not self._dispatch_scheduled:
            self._dispatch_scheduled = True
            self._jobs.call_soon(self._dispatch)

    def _dispatch(self) -> None:
        self._dispatch_scheduled = False
        if self._delivered:
            at, since = self._config.now(), self.ctx.now()
            delivered, self._delivered = self._delivered, []
            for subscription, delivery in delivered:  # all of them first: the last may be the most urgent
                self._admit(subscription, delivery, at, since)
        self._start_tasks()

    def _admit(self, subscription: QueueSubscription, delivery: Delivery, at: datetime, since: float) -> None:
        """Put a task into the run queue, unless something else must happen first."""
        held = self._admission.read(subscription, delivery, at=at, since=since)
        if isinstance(held, Rejection):
            self._jobs.start(self._reject(held))
        elif held.task in self._cancelled:
            self._jobs.start(self._settle(held, Cancelled()))
        elif may_have_run(held) or is_delayed(held.task) or is_unknown(held):
            self._jobs.start(self._look_up(held))
        elif self._intake_block_reason is not None:
            self._jobs.start(self._settle(held, NotRun(self._intake_block_reason)))
        else:
            self._queue.put(held)

    def _start_tasks(self) -> None:
        """Start every task that fits now."""
        suspect = self._suspect
        if suspect is not None and suspect in self._queue.running:
            return  # the suspect runs, and it runs alone
        if not self._queue.resume_suspended():
            return
        # Suspended tasks do not count: the tasks that they wait for may come only after the suspect.
        if suspect is not None and self._intake.unsettled - self._queue.suspended > 1:
            return
        while (held := self._queue.start()) is not None:
            limit = held.definition.limit
            if FLOW in held.task.id:
                run = self._run_step(held, limit)
            else:
                run = self._run(held) if limit is None else self._run_limited(held, limit)
            held.job = self._jobs.start(run, f"task {held.task.name} {held.task.id}")
        if self._queue.deferred_s and not (self._start_timer and self._start_timer.pending):
            self._start_timer = self.ctx.send_after(self._queue.deferred_s, None)
        if not self._queue.has_capacity:
            self._free_since = None
        elif self._free_since is None:
            self._free_since = self.ctx.now()

    async def _run(self, held: HeldTask) -> None:
        """Run one attempt, release its share of the tier, and settle its outcome."""
        task_slot = TaskSlot(held, self._suspend, self._unsuspend, self._jobs.loop)
        current.set(task_slot)
        outcome = await self._execute(held, task_slot)
        self._finished += 1
        if not held.is_abandoned:
            self._release(held, task_slot)
        if self._jobs.is_closed:
            return  # the executor has ended, and so the broker delivers the task again
        if held.looked_up or not isinstance(outcome, Succeeded):
            # In a job of its own: the task may have left a cancellation behind in this one.
            self._jobs.start(self._settle(held, outcome))
            return
        self._succeeded.append((held, outcome))
        if not self._is_recording:
            self._is_recording = True
            self._jobs.start(self._record_results())

    async def _execute(self, held: HeldTask, task_slot: TaskSlot) -> Outcome:
        """Run one attempt until it ends or is stopped, and return its outcome."""
        job, task, config, now = cast("Job", held.job), held.task, self._config, self._config.now()
        unrun = held.stopped or expired_outcome(task, now, self._store.clock)
        if unrun is not None:
            return unrun
        held.started = now
        self.ctx.emit(
            TaskStarted(
                at=now,
                worker=config.worker,
                task_id=task.id,
                name=task.name,
                queue_tier=held.source.tier,
                priority=held.source.priority,
                attempt=task.attempt,
                traceparent=task.traceparent,
                wait_s=waited_s(task, now),
            )
        )
        # A task that states no need shares the tier, so it may not take more than all of it.
        memory_mb = min(task.memory_mb or self._tier.memory_mb, config.memory_mb)
        on_abandoned = partial(self._on_abandoned, held, task_slot)
        try:
            span = handling(task, held.subscription.queue)
            attempt = self._attempt.run(job, task, held.definition, on_abandoned, memory_mb=memory_mb)
            outcome = await (attempt if span is NO_SPAN else _in_span(span, attempt, held))
        except asyncio.CancelledError:
            if held.stopped is None:  # the executor itself ends
                raise
            return held.stopped
        except Exception as error:  # a bug in fogactors: an exception of the task itself is an outcome
            outcome = FailedPermanently("failed", error_info(error))
        finally:
            held.job = None  # nobody may cancel the rest
            held.finished = config.now()
        # A stopped attempt may have failed because of the cancellation.
        return outcome if held.stopped is None or isinstance(outcome, Succeeded) else held.stopped

    def _on_abandoned(self, held: HeldTask, task_slot: TaskSlot) -> Callable[[], None]:
        """Note that a thread runs on after its time limit. Return what to call at its end."""
        held.is_abandoned = True
        self.ctx.emit(ThreadAbandoned(**event_fields(held, self._config.worker, self._config.now())))
        return partial(self._release, held, task_slot)

    def _release(self, held: HeldTask, task_slot: TaskSlot) -> None:
        """Give the share of a task that has ended to the next one."""
        task_slot.is_over = True
        if held.definition.limit is not None:
            self._limiter.release(held)
        self._intake.finished(held.subscription)
        self._clear_suspended(held)
        self._queue.release(held)
        self._schedule_dispatch()

    async def _record_results(self) -> None:
        """Store results in one request, and all that came meanwhile in the next one."""
        many = self._throughput > BUSY_PER_S
        while self._succeeded:
            if many:
                await asyncio.sleep(COLLECT_S)
            finished, self._succeeded = self._succeeded[:RESULT_BATCH], self._succeeded[RESULT_BATCH:]
            with suppress(Exception):  # caused by one of them, which must not affect the others
                await self._settler.succeeded_all(finished)
            for held, outcome in finished:
                if held.is_settled:
                    self._settled(held)
                else:
                    self._jobs.start(self._settle(held, outcome))
            many = True  # if others have ended meanwhile
        self._is_recording = False

    async def _settle(self, held: HeldTask, outcome: Outcome) -> None:
        if isinstance(outcome, Mismatch):
            held.mismatch = outcome.reason
            step = partial(self._republish_unknown, held)
        else:
            step = partial(self._settler.settle, held, outcome)
        await self._settler.retry_until_published(held.delivery, step)
        if held.definition.limit is not None and held.started is None and not isinstance(outcome, NotRun):
            self._jobs.start(self._limiter.withdraw(held, held.definition.limit))
        self._settled(held)

    def _settled(self, held: HeldTask) -> None:
        if held.task.id in self._steps.users:
            self._steps.users.remove(held.task.id)
            if held.result is not None:
                self._jobs.start(self._steps.expire(held.task.id, self._config.result_ttl_s))
        if held.definition.limit is not None:
            self._limiter.forget(held)
        if FLOW in held.task.id:
            self._flows.on_settled(held.task)
        self._queue.finished(held)
        self._count_settled(held.subscription)
        self._on_task_released(held)

    def _count_settled(self, subscription: QueueSubscription) -> None:
        if self._intake.settled(subscription):
            self._jobs.start(self._intake.close_channel(subscription))

    # -- tasks that leave this way

    async def _reject(self, rejection: Rejection) -> None:
        self.ctx.emit(rejection.event(self._config.worker))
        delivery, dead_letter = rejection.delivery, rejection.dead_letter
        await self._settler.retry_until_published(
            delivery, lambda: self._settler.reject(delivery, dead_letter, rejection.task)
        )
        self._count_settled(rejection.subscription)
        if rejection.task is not None:
            self._flows.on_settled(rejection.task)

    async def _look_up(self, held: HeldTask) -> None:
        """Queue a task that may have run before or may be early, unless it is settled without a run."""
        held.looked_up = True
        if (
            await self._settler.retry_until_published(held.delivery, lambda: self._settle_without_running(held))
            is False
        ):
            if is_suspect(held) and held.definition.limit is None:
                self._isolate(held)
            self._queue.put(held)
            self._schedule_dispatch()
        else:
            self._settled(held)

    async def _settle_without_running(self, held: HeldTask) -> bool:
        """Settle a task that must not run here and now. Return whether that was so. Raises `BusError`."""
        rest_s = early_by(held, self._config.now(), self._store.clock)
        # Only by the store's time: a wrong local clock would reject every task.
        if self._store.clock.is_shared and (problem := delay_error(rest_s)) is not None:
            await self._settler.fail_permanently(
                held, FailedPermanently("rejected", error_info(TaskDefinitionError(problem)))
            )
        elif rest_s > 0:
            await self._settler.delay(held, rest_s)
        elif is_unknown(held) and not may_have_run(held):
            await self._republish_unknown(held)  # before the store is asked, because asking counts a start
        elif not is_checked_later(held) and await self._settler.settle_if_finished(held):
            return True
        elif held.task in self._cancelled:  # cancelled during the look-up
            await self._settler.cancelled(held)
        elif reason := self._requeue_reason(held):
            await self._settler.requeue(held, reason)
        elif is_unknown(held):
            await self._republish_unknown(held)
        else:
            return False
        return True

    async def _republish_unknown(self, held: HeldTask) -> None:
        """Republish a task that another executor may know, until it has waited too long. Raises `BusError`."""
        at, timeout_s = self._config.now(), self._config.unknown_for_s
        if expired := expired_outcome(held.task, at, self._store.clock):
            await self._settler.fail_permanently(held, expired)
            return
        rest_s = timeout_s - held.task.unknown_s
        if rest_s <= 0:  # For an unknown name, admission has checked this already.
            error = TaskArgumentError(unmatched(held.mismatch, held.task.unknown_s))
            await self._settler.fail_permanently(held, FailedPermanently("bad_arguments", error_info(error)))
            return
        if self._unknown.is_new_name(held.task.name):
            fields = event_fields(held, self._config.worker, at)
            self.ctx.emit(TaskUnknown(**fields, timeout_s=timeout_s, mismatch=held.mismatch))
        await self._settler.republish_unknown(held, min(rest_s, next_delay_s(held.task.unknown_s)))
        self._unknown.add(held, at, self.ctx.now())

    def _cancel(self, which: Callable[[TaskMessage], bool]) -> None:
        for held in self._queue.running:
            if which(held.task):
                self._stop_attempt(held, Cancelled())
        for held in self._queue.pull(lambda held: which(held.task)):
            self._jobs.start(self._settle(held, Cancelled()))

    def _stop_attempt(self, held: HeldTask, outcome: Cancelled | Crashed | NotRun) -> None:
        if held.job is None:
            return  # its function has ended
        is_first = held.stopped is None
        if is_first or isinstance(outcome, Cancelled):
            held.stopped = outcome
        # Once: the next cancellation would meet its clean-up. And a job that has not begun would end without a word.
        if is_first and held.started is not None:
            self._limits.cancel(held.job)

    def _requeue_overdue(self) -> None:
        """Hand back tasks that have waited so long that the broker might redeliver them while they run."""
        now = self.ctx.now()
        reason = "it would exceed the broker's consumer timeout"
        self._requeue_all(reason, lambda held: now - held.since > self._config.max_wait_s(held.limit_s))

    def _adjust_prefetch(self) -> None:
        """Hold more tasks in reserve while they are short, and fewer while they are long."""
        config, now = self._config, self.ctx.now()
        passed_s = now - self._counted_since
        if not config.adaptive_prefetch or passed_s < self._config.timings.executor_tick_s / 2:
            return
        self._throughput = max(self._finished / passed_s, self._throughput / 2)  # a short break changes little
        self._counted_since, self._finished = now, 0
        own = self._tier.slots + reserve(self._throughput, config.look_ahead)
        for subscription in self._intake.resize(own, reserve(self._throughput, 1)):
            self._replace(subscription)
        max_count = max(self._tier.slots + config.look_ahead, int(self._throughput)) + self._queue.limited
        for held in self._queue.pull_beyond(max_count):
            self._jobs.start(self._settle(held, NotRun("it would wait more than a second in this worker")))

    async def _reopen(self, subscription: QueueSubscription) -> None:
        """Subscribe again after the broker cancelled a consumer."""
        if self._bus.is_open:  # otherwise the link ends next, and the supervisor restarts this executor
            # The channel is closed, so the broker redelivers its queued tasks. Running tasks may finish.
            gone = self._queue.pull(lambda held: held.subscription is subscription)
            self._jobs.start(self._settler.release_starts(gone))
            for held in gone:
                self._limiter.forget(held)
                self._on_task_released(held)
            if await self._intake.drop(subscription) and not subscription.helps:
                self._tasks.start_soon(self._intake.open_with_retry, subscription.source)

    # -- steps of flows

    async def _run_step(self, held: HeldTask, limit: Limit | None) -> None:
        """Run a step of a flow. Its input is read first, because the key of its limit may be in it."""
        prepared = await self._flows.prepare(held.task, held.definition)
        if isinstance(prepared, TaskMessage):
            held.task = prepared
            if reason := held.definition.mismatch(prepared.args):
                held.stopped = held.stopped or Mismatch(reason)
        else:
            held.stopped = held.stopped or prepared
        await (self._run(held) if limit is None else self._run_limited(held, limit))

    # -- tasks with a limit

    async def _run_limited(self, held: HeldTask, limit: Limit) -> None:
        """Run a task if it gets a permit. Otherwise release its share of the tier, and let it wait."""
        if held is self._suspect or held.stopped or expired_outcome(held.task, self._config.now(), self._store.clock):
            return await self._run(held)  # a suspect has its permit, and the others end without a run
        try:
            delay_s = await self._limiter.acquire(held, limit)
        except TaskArgumentError as error:
            self._release_unstarted(held)
            if is_json(held.task.args, dict):  # The submitter's version of the task may have another `per`.
                return await self._settle(held, Mismatch(str(error)))
            return await self._settle(held, FailedPermanently("bad_arguments", error_info(error)))
        if delay_s is not None:
            return await self._wait_for_permit(held, delay_s)
        return await self._run_permitted(held)

    async def _run_permitted(self, held: HeldTask) -> None:
        """Run a task that has its permit, after the checks that other tasks get at their delivery."""
        if held.looked_up and not self._settler.has_start(held):
            look_up = partial(self._settler.settle_if_finished, held)
            if await self._settler.retry_until_published(held.delivery, look_up) is not False:
                self._release_unstarted(held)
                return self._settled(held)
        if not is_suspect(held) or held.stopped:
            return await self._run(held)
        # Isolated only now, or it would stop an executor each time that it asks.
        held.job = None
        self._release_unstarted(held)
        self._queue.finished(held)
        if self._intake_block_reason is not None:
            return await self._settle(held, NotRun(self._intake_block_reason))
        self._isolate(held)
        return self._queue.put(held)

    async def _wait_for_permit(self, held: HeldTask, delay_s: float) -> None:
        """Let a task wait in a delay queue, or here if `delay_s` is 0."""
        self._release_unstarted(held)
        if self._settler.has_start(held):
            await self._settler.release_starts([held])  # it cannot be the cause of a crash while it waits
        held.job = None
        if held.stopped is not None:
            await self._settle(held, held.stopped)
        elif delay_s or self._requeue_reason(held):
            self._limiter.forget(held)
            self._queue.finished(held)
            postpone = partial(self._settler.postpone, held, delay_s or MIN_STEP_S)
            await self._settler.retry_until_published(held.delivery, postpone)
            self._settled(held)
        else:
            self._queue.set_aside(held)
            self._limiter.wait(held)
            if self._intake.is_crowded(held.subscription):
                self._replace(held.subscription)

    def _on_permit_lost(self, held: HeldTask) -> None:
        # As a crash, which is counted: a task that blocks the loop loses its permit each time, and would run for ever.
        self._stop_attempt(held, Crashed("its permit expired"))
        self._requeue_all("its permit expired", lambda each: each is held)  # a suspect waits with its permit

    def _release_unstarted(self, held: HeldTask) -> None:
        self._queue.release(held)
        self._schedule_dispatch()

    def _wake(self, held: HeldTask) -> None:
        held.woken = self.ctx.now()
        self._queue.wake(held)
        self._schedule_dispatch()

    # -- tasks that wait for other tasks

    def _suspend(self, held: HeldTask) -> None:
        """Release the share of a running task that waits for another task, which may need it."""
        self._queue.release(held)
        self._schedule_dispatch()
        if held is self._suspect:  # the other task cannot run while the suspect is isolated
            self._on_task_released(held)
        held.is_suspended = True
        subscription = held.subscription
        subscription.suspended += 1
        if subscription.suspended + subscription.limited >= subscription.prefetch:  # the broker sends no more
            self._replace(subscription)

    def _unsuspend(self, held: HeldTask) -> anyio.Event:
        """Ask for the share of a suspended task. The event is set when the task has it."""
        self._clear_suspended(held)
        ready = anyio.Event()
        self._queue.resume(held, ready.set)
        self._schedule_dispatch()
        return ready

    def _replace(self, subscription: QueueSubscription) -> None:
        self._jobs.start(self._intake.replace(subscription))

    def _clear_suspended(self, held: HeldTask) -> None:
        if held.is_suspended:
            held.is_suspended = False
            held.subscription.suspended -= 1

    def _requeue_all(self, reason: str, which: Callable[[HeldTask], bool] = lambda _: True) -> None:
        for held in self._queue.pull(which):
            self._jobs.start(self._settle(held, NotRun(reason)))

    # -- isolating a suspect

    def _isolate(self, suspect: HeldTask) -> None:
        """Run a task alone that may be crashing its executors, because a crash counts for every task they hold."""
        self._suspect = suspect
        fields = event_fields(suspect, self._config.worker, self._config.now())
        self.ctx.emit(TaskIsolated(**fields, crashes=suspect.crashes))
        self._jobs.start(self._requeue_others(suspect))

    async def _requeue_others(self, suspect: HeldTask) -> None:
        await self._intake.cancel_all()
        self._requeue_all("another task must run alone", lambda held: held is not suspect)

    def _on_task_released(self, held: HeldTask) -> None:
        """Resume consuming once the isolated task is settled or suspended."""
        if self._suspect is None:
            return
        if held is self._suspect:
            self._suspect = None
            if self._intake_block_reason is None:
                self._intake.open_own(self._tasks)
        self._schedule_dispatch()

    # -- pausing

    async def _pause(self) -> None:
        self._pause_state.paused = True
        await self._intake.cancel_all()
        self._requeue_all("paused")

    async def _resume(self) -> None:
        if self._pause_state.paused:
            self._pause_state.paused = False
            if self._intake_block_reason is None:
                self._intake.open_own(self._tasks)

    async def _load_paused_queues(self) -> None:
        """Stop taking tasks from the queues that the store names, and go on with all others."""
        paused = await self._store.members(PAUSED_QUEUES)
        is_resumed = bool(self._intake.paused - paused)
        self._intake.paused = self._pause_state.queues = paused
        await self._intake.cancel_paused()
        self._requeue_all("its queue is paused", lambda held: held.subscription.queue in paused)
        if is_resumed and self._intake_block_reason is None and self._intake.generation:
            self._intake.open_own(self._tasks)
            if self._intake.helping:
                with suppress(BusError):  # it subscribes when it begins to help the next time
                    await self._intake.open_helping()

    # -- helping smaller tiers

    async def _start_or_stop_helping(self) -> None:
        if self._intake_block_reason is not None:
            return
        config, helping = self._config, self._intake.helping
        wanted = should_help(
            self.ctx.now(),
            helping,
            self._free_since,
            self._queue.helped_since,
            config.help_after_s,
            config.help_grace_s,
        )
        if wanted and not helping and self._bus.is_open:
            try:
                await self._intake.open_helping()
                opened = (
                    self._intake_block_reason is None
                )  # a pause or an isolation meanwhile has not cancelled all of them
            except BusError:  # one of the queues is unavailable: try again at the next tick
                opened = False
            if not opened:
                await self._intake.cancel_helping()
        elif helping and not wanted:
            await self._intake.cancel_helping()
            # In the background: a publish may wait for its connection, and a stop must not wait for the publish.
            self._requeue_all("the helper from a larger tier has no free slot", self._queue.is_helped)

    # -- draining

    async def _drain(self) -> Exception | None:
        """Finish or hand back all tasks, within `drain_s` and `KILL_S`. Return the error that ended the drain early.

        A lost connection ends the drain at once, because the broker then redelivers everything. The executor handles
        messages meanwhile: operators query and cancel tasks during a drain, and late deliveries must be handed back.
        """
        self._draining = True
        failure: Exception | None = None
        async with anyio.create_task_group() as drain:

            async def until(end: Callable[[], Awaitable[object]]) -> None:
                nonlocal failure
                try:
                    await end()
                except Exception as error:  # the task group would wrap it in an ExceptionGroup
                    failure = error
                drain.cancel_scope.cancel()

            for end in (self._bus.wait_lost, self._handle_messages, self._finish_tasks):
                drain.start_soon(until, end)
        return failure

    async def _handle_messages(self) -> None:
        while True:
            with suppress(StopRequested):
                await super().run()

    async def _finish_tasks(self) -> None:
        await self._intake.cancel_all()
        self._requeue_all("draining")
        await self._jobs.wait_idle(self._config.drain_s)
        for held in self._queue.running:
            self._stop_attempt(held, NotRun("it did not finish before the drain timeout"))
        await self._jobs.wait_idle(KILL_S)


async def _in_span(span: Span, attempt: Awaitable[Outcome], held: HeldTask) -> Outcome:
    """Run an attempt in the span of its trace, and record its failure there."""
    with span as record_error:
        outcome = await attempt
        if not isinstance(outcome, (Succeeded, Cancelled)) and held.stopped is None:
            record_error(error_of(outcome))
        return outcome
