"""Run each attempt as a job, and let it be interrupted, suspended and resumed. `attempt.py` calls the function."""

import asyncio
import signal
from collections import Counter
from collections.abc import Callable
from datetime import datetime

import anyio

from fogactors.payloads.private import current_directory
from fogactors.tasks.define.devices import held_devices
from fogactors.tasks.define.middleware import installed
from fogactors.tasks.events import BatchStarted, TaskStarted, ThreadAbandoned
from fogactors.tasks.executor.admission import waited_s
from fogactors.tasks.executor.attempt import Attempt, intercept_task
from fogactors.tasks.executor.batches import BatchRun
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext
from fogactors.tasks.executor.outcomes import Cancelled, FailedPermanently, Outcome, Succeeded
from fogactors.tasks.executor.quarantine import Quarantine
from fogactors.tasks.executor.state import WorkerState
from fogactors.tasks.slot import TaskSlot, current
from fogactors.wire.exceptions import error_info
from fogactors.wire.ids import signal_request
from fogactors.wire.messages import TaskMessage


class Runner:
    """The part of an executor that carries out `run`, `interrupt` and `resume` instructions.

    Args:
        executor: The executor's shared parts.
        state: The state machine, to which the progress of each attempt is reported.
        attempt: Calls the task functions.
        quarantine: Receives the outcomes, and may prevent a task from starting.
        clock: Returns the time on the event loop's clock.

    Attributes:
        started: The number of attempts that have started, by task name.
    """

    def __init__(
        self,
        executor: ExecutorContext,
        state: WorkerState[HeldTask],
        attempt: Attempt,
        quarantine: Quarantine,
        clock: Callable[[], float],
    ) -> None:
        self._config = executor.config
        self._worker = executor.config.worker
        self._service = executor.config.scope or None
        self._jobs = executor.jobs
        self._emit = executor.emit
        self._changed = executor.changed
        self._is_cancelled = executor.is_cancelled
        self._state = state
        self._attempt = attempt
        self._quarantine = quarantine
        self._clock = clock
        self.started = Counter[str]()

    def start(self, held: HeldTask) -> None:
        """Start an attempt."""
        run = self._run_batch(held) if held.members else self._run(held)
        held.job = self._jobs.start(run, f"task {held.task.name} {held.task.id}")
        if held.reservation is not None:  # The executor may cancel the job when it exits.
            held.job.add_done_callback(lambda _: _release_devices(held))

    def interrupt(self, held: HeldTask) -> None:
        """Cancel an attempt whose `outcome` has been set. A cancelled task in a child process may clean up first."""
        batch = held.batch
        if batch is not None:  # The function keeps running for as long as any item needs it.
            if batch.outcome is None and batch.started is not None and all(item.outcome for item in batch.items):
                batch.outcome = held.outcome
                self.interrupt(batch)
            return
        # A job that has not started yet sees the outcome and skips the function.
        if held.job is None or held.started is None:
            return
        if isinstance(held.outcome, Cancelled):
            held.stop_signal = self._requested_signal(held.task)
            if self._attempt.pool.interrupt(held.job, held.stop_signal, held.definition.cancel_grace_s):
                return
        self._attempt.limits.cancel(held.job)

    def _requested_signal(self, task: TaskMessage) -> int:
        for revocation in task.revocations:
            for number in signal.valid_signals():
                if self._is_cancelled(signal_request(revocation, int(number))):
                    return number
        return signal.SIGTERM

    def resume(self, held: HeldTask) -> None:
        """Let a suspended function continue."""
        if held.resumed is not None:
            held.resumed.set()
            held.resumed = None

    async def _run(self, held: HeldTask) -> None:
        slot = self._open_slot(held)
        self._enter(held)
        outcome = held.outcome
        if outcome is None:
            outcome = await self._execute(held, slot)
        self._quarantine.record(held, outcome)

        if held.stuck_threads:
            for hooks in held.hooks:
                await hooks.stuck(held)
        else:
            _release(held, slot)

        # If the job group is closed, the executor is exiting and the broker will redeliver the task.
        if not self._jobs.is_closed:
            self._state.finished(held, outcome, self._clock(), is_stuck=held.stuck_threads > 0)
            self._changed()

    async def _run_batch(self, batch: HeldTask) -> None:
        slot = self._open_slot(batch)
        batch.items = list(batch.members)
        outcomes = await self._execute_batch(batch, slot)
        for item, outcome in outcomes.items():
            self._quarantine.record(item, outcome)
            item.stuck_threads = batch.stuck_threads
            for hooks in item.hooks if item.stuck_threads else ():
                await hooks.stuck(item)
        if not batch.stuck_threads:
            _release(batch, slot)

        if not self._jobs.is_closed:
            self._state.batch_finished(batch, outcomes, self._clock(), is_stuck=batch.stuck_threads > 0)
            self._changed()

    async def _execute_batch(self, batch: HeldTask, slot: TaskSlot) -> dict[HeldTask, Outcome]:
        """Run a batch until it finishes or all its items are interrupted, and return the outcome of each item."""
        now = batch.started = self._config.now()
        for item in batch.items:
            self._enter(item)
            if item.outcome is None:
                self._mark_started(item, now)
        self._emit(BatchStarted(**batch.event_fields(self._worker, now), service=self._service, size=len(batch.items)))

        run = BatchRun(self._attempt, self._jobs, batch, slot, batch.since + self._config.max_wait_s(batch.limit_s))
        try:
            await run.run(batch.items)
        except asyncio.CancelledError:
            if batch.outcome is None:  # The executor itself is exiting.
                raise
        except Exception as error:  # This is a bug in fogactors.
            run.outcomes = dict.fromkeys(batch.items, FailedPermanently("failed", error_info(error))) | run.outcomes
        finally:
            batch.job = None
            batch.finished = self._config.now()

        outcomes: dict[HeldTask, Outcome] = {}
        for item in batch.items:
            item.finished = batch.finished if item.started else None
            outcome = run.outcomes.get(item)
            outcomes[item] = outcome if isinstance(outcome, Succeeded) else item.outcome or run.outcomes[item]
        return outcomes

    def _open_slot(self, held: HeldTask) -> TaskSlot:
        slot = TaskSlot(held, self._suspend, self._request_resume, self._on_abandoned, self._jobs.loop)
        current.set(slot)
        current_directory.set(slot.directory)
        if held.reservation is not None:
            held_devices.set(tuple(held.reservation.parts))
        return slot

    def _enter(self, held: HeldTask) -> None:
        for hooks in held.hooks:
            hooks.enter(held)
        if held.outcome is None and self._quarantine.suspects:
            held.outcome = self._quarantine.check_start(held)

    async def _execute(self, held: HeldTask, slot: TaskSlot) -> Outcome:
        """Run one attempt until it finishes or is interrupted, and return its outcome."""
        self._mark_started(held, self._config.now())
        if installed:
            queue = held.subscription.source.queue
            held.interceptor = intercept_task(held.task, queue, held.definition, is_started=True)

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
            held.finished = self._config.now()

        if held.outcome is not None and not isinstance(outcome, Succeeded):
            return held.outcome  # The attempt may have failed only because it was interrupted.
        return outcome

    def _mark_started(self, held: HeldTask, now: datetime) -> None:
        held.started = now
        self.started[held.definition.name] += 1
        task = held.task
        source = held.subscription.source
        self._emit(
            TaskStarted(
                at=now,
                worker=self._worker,
                task_id=task.id,
                name=task.name,
                service=self._service,
                queue_tier=source.tier,
                priority=source.priority,
                attempt=task.attempt,
                traceparent=task.traceparent,
                wait_s=waited_s(task, now),
            )
        )

    # -- the callbacks of a `TaskSlot`

    def _suspend(self, held: HeldTask) -> None:
        self.resume(held)  # Withdraw any pending request to resume the task.
        self._state.suspend(held)
        self._changed()

    def _request_resume(self, held: HeldTask) -> anyio.Event:
        """Request capacity for a suspended task. The event is set when the request is granted or withdrawn."""
        if held.resumed is None:
            held.resumed = anyio.Event()
        self._state.resume(held)
        self._changed()
        return held.resumed

    def _on_abandoned(self, held: HeldTask, slot: TaskSlot) -> Callable[[], None]:
        """Record that a task's thread cannot be stopped. Return the function to call when the thread exits."""

        def on_exit() -> None:
            held.stuck_threads -= 1
            # A task can keep running after it abandons a step's thread, so check that the task has finished.
            if not held.stuck_threads and held.finished is not None:
                _release(held, slot)
                self._state.thread_exited(held)
                self._changed()

        held.stuck_threads += 1
        self._emit(ThreadAbandoned(**held.event_fields(self._worker, self._config.now())))
        return on_exit


def _release(held: HeldTask, slot: TaskSlot) -> None:
    """Release an attempt's resources after its function and all its threads have exited."""
    slot.is_over = True
    slot.directory.close()
    for hooks in held.hooks:
        hooks.finished(held)
    for item in held.items:
        item.stuck_threads = 0
        for hooks in item.hooks:
            hooks.finished(item)
    _release_devices(held)


def _release_devices(held: HeldTask) -> None:
    if held.reservation is not None and not held.stuck_threads:
        held.reservation.release()
