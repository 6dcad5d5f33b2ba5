"""The executor's support for limits: move a task to its fair queue, and enforce its permit once it is claimed."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from fogactors.errors import BusError, MessageTooLarge, PayloadLost, StoreError, TaskArgumentError, TaskResultError
from fogactors.features.limits.announcer import Announcer, rule_of
from fogactors.features.limits.backups import Backups, SavedTask
from fogactors.features.limits.claims import Claim, Claimer, Full
from fogactors.features.limits.entries import entry_of, position_of
from fogactors.features.limits.store import MAX_OVERFLOW_DELAY_S, Entry, LimitStore
from fogactors.features.limits.suspensions import SuspensionHooks
from fogactors.features.steps.children import service_of
from fogactors.payloads.references import has_references
from fogactors.store.breaker import within
from fogactors.tasks.define.limit import Limit
from fogactors.tasks.define.retry import MIN_STEP_S, backoff_for_hops
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.events import TaskEvent
from fogactors.tasks.executor.admission import now_of, waited_s
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import (
    Cancelled,
    Crashed,
    Duplicate,
    FailedPermanently,
    Mismatch,
    Moved,
    NotRun,
    Outcome,
    Postponed,
    Returned,
)
from fogactors.tasks.executor.state import Verdict
from fogactors.tasks.run.process.forked import PermitDeadline, current_deadline
from fogactors.wire.calls import is_json
from fogactors.wire.exceptions import error_info
from fogactors.wire.ids import FLOW, node_of
from fogactors.wire.messages import TaskMessage

STOP_AFTER: Final = 0.8
"""The fraction of a lease after which a task is stopped, so that it exits before another task gets its permit."""
KILL_AFTER: Final = 0.9
"""The fraction of a lease after which the fork server kills a task's process, in case this event loop is blocked."""
OVERFLOW_BACKOFF: Final = 0.25
"""The longest delay of a task that does not fit in the store, as a fraction of the time that it has already waited."""
DEADLINE_MARGIN_S: Final = 0.5
"""The delay between a task's deadline and its dismissal, so that the worker agrees that it has expired, in seconds."""
LATE_S: Final = 0.1
"""The time in seconds after a claim from which a task's start no longer counts as happening at its claim."""
LOST_PERMIT: Final = "its permit expired"


class PermitLost(TaskEvent, frozen=True, kw_only=True):
    """The task's `at_once` permit could not be renewed, so the task is being stopped.

    `still_running` is true if the task runs in a thread, which cannot be stopped.
    """

    still_running: bool

    level = "warning"


class LimitHooks(ExecutorHooks):
    """The hooks for limited tasks. Each task passes through them twice: from the broker, and then as a `Claim`."""

    settles = False
    moves = True

    def __init__(self, executor: ExecutorContext) -> None:
        super().__init__(executor)
        config = executor.config
        backups = Backups(executor.bus, executor.store, config.scope, executor.emit, config.max_body_bytes)
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._claimer = Claimer(executor, backups)
        self._announcer = Announcer(executor, self._claimer, backups)
        self.companions = [SuspensionHooks(executor, self._claimer, self._announcer)]
        self._timers: dict[HeldTask, asyncio.TimerHandle] = {}
        self._running: set[HeldTask] = set()

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return definition.limit is not None

    async def acquire(self, held: HeldTask) -> Verdict | Outcome | None:
        limit = held.definition.limit
        claim = held.delivery
        if limit is None:
            return None
        if not isinstance(claim, Claim):
            return await self._move(held, limit)

        entry = claim.grant.entry
        if claim.grant.is_dismissed or self._until_s(claim, STOP_AFTER) <= 0:
            return Returned()
        is_same_limit = entry.key.startswith(self._key(limit, "")) and entry.per == limit.per
        if claim.grant.is_unowned or not is_same_limit:
            return Postponed(0.0)  # The task was added under another version of its limit, so it must be moved again.
        is_late = self._loop.time() - claim.claimed_at > self._executor.store.round_trip.extend(LATE_S)
        if claim.grant.is_paced and (entry.has_payloads or is_late):
            return await self._pace(held, claim.grant.permit)
        return None

    # -- moving

    async def _move(self, held: HeldTask, limit: Limit) -> Outcome:
        task = held.task
        self._announcer.check(limit)
        # A scheduled run or a retry can be published twice. The second copy must not wait for its turn, because the
        # first copy's result may expire in the meantime. The store cannot distinguish a claim from a start, so
        # `crashes.claim` must not be called before the task's deadline is checked.
        may_have_twin = task.not_before is not None and (task.deadline is None or task.attempt > 1)
        if may_have_twin and not await self._executor.crashes.claim(held):
            return Duplicate()
        try:
            entry = await self._entry(held, limit)
        except StoreError as error:
            return NotRun(f"its payload cannot be downloaded: {error}")
        except (TaskArgumentError, PayloadLost, MessageTooLarge) as error:
            # The submitter's version of the task may use a different `per` option for its limit.
            if isinstance(error, TaskArgumentError) and is_json(task.args, dict):
                return Mismatch(str(error))
            return FailedPermanently("bad_arguments", error_info(error))

        result = await self._claimer.add(SavedTask(entry, held.delivery.body))
        if result == "added":
            return Moved()
        if result == "cancelled":
            return await self._cancel_with_flow(held)
        if isinstance(result, Full):
            # The first delays are short, because an earlier copy may be about to leave the list.
            backoff_s = min(OVERFLOW_BACKOFF * waited_s(task, self._config.now()), (task.hops + 1) ** 3)
            # Each return from a delay queue writes the task to the broker's disk twice.
            delay_s = max(backoff_s, result.drain_s / 2, MIN_STEP_S)
            return Postponed(min(delay_s, MAX_OVERFLOW_DELAY_S))
        return Postponed(backoff_for_hops(task.hops))  # Another worker may be able to reach the store.

    async def _cancel_with_flow(self, held: HeldTask) -> Outcome:
        """Return the outcome of a task whose key was cancelled. Cancel its flow first, which would otherwise fail."""
        node = node_of(held.task.id)
        if node is None:
            return Cancelled()
        try:
            await service_of(self._executor, held).cancel(node[0])
        except (BusError, StoreError) as error:
            return NotRun(f"its flow cannot be cancelled: {error}")
        except TaskResultError:  # The flow has expired.
            pass
        return Cancelled(with_flow=True)

    async def _entry(self, held: HeldTask, limit: Limit) -> Entry:
        task = held.task
        try:
            key = held.definition.limit_key(task.args)
        except TaskArgumentError:
            if not has_references(task.args):
                raise
            _pins = await self._executor.payloads.fetch(task.args)  # The key may be inside a large argument.
            key = held.definition.limit_key(task.args)

        expires_s = None
        if task.deadline is not None and task.attempt == 1:
            now = now_of(task, self._config.now(), self._executor.store.clock)
            expires_s = (task.deadline - now).total_seconds() + DEADLINE_MARGIN_S
        return replace(
            entry_of(held, self._key(limit, key.hash)),
            per=limit.per,
            label=key.label,
            rule=rule_of(limit),
            # A replay is a new request, so an earlier cancellation of its key does not apply.
            created=position_of(task, task.created) if limit.per and not task.generation else None,
            # A retried or delayed task must not replace the tasks that were submitted after it.
            position=position_of(task, task.created) if limit.keep_latest else None,
            expires_s=expires_s,
        )

    def _key(self, limit: Limit, hashed: str) -> str:
        return f"{self._config.scope} {limit.name} {hashed}"

    def cancelled(self, task_id: str) -> None:
        if task_id.endswith(FLOW):  # Only a sweep can find the steps of a flow.
            self._announcer.request_sweep()
        else:
            self._claimer.dismiss(task_id)

    # -- running

    async def _pace(self, held: HeldTask, permit: str) -> Verdict | Outcome | None:
        """Enforce the rate again after a wait for a download or a slot, so that tasks do not start together."""
        try:
            wait_s = await within(self._claimer.timeout_s, LimitStore(self._executor.store).pace(permit))
        except StoreError as error:
            return NotRun(f"its rate limit cannot be checked: {error}")
        if not wait_s:
            return None
        self._set_timer(held, min(wait_s, self._config.timings.executor_tick_s), partial(self._executor.wake, held))
        return "download"

    def enter(self, held: HeldTask) -> None:
        claim = held.delivery
        if not isinstance(claim, Claim):
            return
        claim.has_started = held.outcome is None
        claim.is_running = True
        self._running.add(held)
        if not claim.grant.is_exclusive:
            return

        deadline = None
        if held.definition.mode == "process":
            deadline = PermitDeadline(self._until_s(claim, KILL_AFTER))
            current_deadline.set(deadline)
        claim.on_renewed = partial(self._on_renewed, held, claim, deadline)
        claim.on_renewed()

    def _on_renewed(self, held: HeldTask, claim: Claim, deadline: PermitDeadline | None) -> None:
        rest_s = self._until_s(claim, STOP_AFTER)
        if claim.is_running:
            self._set_timer(held, rest_s, partial(self._lose_permit, held, claim))
        if deadline is not None and rest_s > 0:
            deadline.extend(self._until_s(claim, KILL_AFTER))

    def _lose_permit(self, held: HeldTask, claim: Claim) -> None:
        claim.on_renewed = lambda: None
        still_running = held.definition.mode == "thread"
        fields = held.event_fields(self._config.worker, self._config.now())
        self._executor.emit(PermitLost(**fields, still_running=still_running))
        if still_running:  # A thread cannot be stopped, so a redelivery would run alongside it.
            return
        if self._claimer.is_renewal_failing:
            self._executor.stop(held, NotRun(LOST_PERMIT))
        else:  # A task that blocks the event loop loses its permit every time, and must not be rerun forever.
            self._executor.stop(held, Crashed(LOST_PERMIT))

    def _until_s(self, claim: Claim, fraction: float) -> float:
        """Return the seconds until a fraction of a permit's lease has elapsed."""
        return max(0.0, claim.renewed_at + fraction * self._config.limit_lease_s - self._loop.time())

    def _set_timer(self, held: HeldTask, delay_s: float, callback: Callable[[], None]) -> None:
        self._cancel_timer(held)
        self._timers[held] = self._loop.call_later(delay_s, callback)

    def _cancel_timer(self, held: HeldTask) -> None:
        timer = self._timers.pop(held, None)
        if timer is not None:
            timer.cancel()

    def finished(self, held: HeldTask) -> None:
        self._cancel_timer(held)
        self._running.discard(held)
        if isinstance(held.delivery, Claim):
            held.delivery.exited()

    async def settling(self, held: HeldTask, outcome: Outcome) -> None:
        if isinstance(outcome, Returned) and isinstance(held.delivery, Claim):
            held.delivery.pause = outcome.pause

    def forget(self, held: HeldTask) -> None:
        if not held.stuck_threads:
            self.finished(held)

    # -- the executor's lifecycle

    async def run(self) -> None:
        await self._announcer.run()

    async def close(self) -> None:
        for held in tuple(self._running):
            self.forget(held)
        await self._claimer.close()
        await self._announcer.retract()
