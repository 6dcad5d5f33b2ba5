"""Acquire, renew and release the permits for concurrency limits and rate limits.

A task requests a permit only after it has reserved capacity, so that it can use the permit immediately. If no permit is
available, the task releases its capacity, and its ticket joins the store's waiting list. Where the task waits depends
on its position in that list:

* A task near the front stays in the executor, unsettled, until the store sends a notification for its ticket. It
  therefore reacts immediately to a free permit, a changed limit or a cancellation, and causes no broker traffic.
* Any other task goes to a delay queue and returns before its turn. The delay grows with the position, so a backlog
  neither blocks its queue nor cycles through the broker every second.

Keeping the waiting tasks in the store would make all of them available immediately, but they would be lost if the store
lost its data.
"""

from __future__ import annotations

import asyncio
import math
from bisect import insort
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from datetime import UTC
from typing import Any, Final, cast

import anyio

from fogactors.errors import StoreError, TaskArgumentError
from fogactors.features.limits.store import (
    FRONT,
    RENEW_WITHIN_S,
    SKIP_NEXT_S,
    SMOOTHING,
    LimitChanged,
    LimitStore,
    Permit,
    PermitWait,
)
from fogactors.store.breaker import CircuitBreaker, within
from fogactors.store.outage import ComponentOutage
from fogactors.tasks.events import TaskEvent
from fogactors.tasks.executor.admission import now_of
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import (
    Cancelled,
    Crashed,
    Duplicate,
    FailedPermanently,
    Mismatch,
    NotRun,
    Outcome,
    Postponed,
    Returned,
)
from fogactors.tasks.executor.state import Verdict
from fogactors.tasks.process.forked import PermitDeadline, current_deadline
from fogactors.tasks.retry import MIN_STEP_S, backoff_for_hops
from fogactors.tasks.task import Limit, TaskDef
from fogactors.util.entropy import random_hex
from fogactors.wire.calls import error_info, is_json
from fogactors.wire.messages import PRIORITIES, TaskMessage

AHEAD_S: Final = 4.0
"""The time in seconds by which a task's return from a delay queue should precede its turn to get a permit.

This is also the minimum delay, because a pass through a delay queue costs as much as running a task.
"""
MAX_WAITING: Final = 2 * FRONT
"""The maximum number of tasks that may wait for permits in one executor.

Tasks whose turn is not imminent may use only half of this, so that a slow limit cannot crowd out a fast one.
"""
MAX_ARGS_BYTES: Final = 16 * 1024
"""The size of the arguments above which a task waits in the executor only if its turn is imminent."""
LISTS_PER_POLL: Final = 10
"""The number of local waiting lists above which each list polls less often, so that the total rate is constant."""
STORE_TIMEOUT_S: Final = 2.0
"""The timeout for one store request, in seconds."""

MIN_INTERVAL_S: Final = 0.004
MAX_INTERVAL_S: Final = 0.5
"""The range of the estimated time between task starts, in seconds.

The maximum keeps delays from being too long if later runs are shorter.
"""
SAFE_ESTIMATE_S: Final = 16.0
"""The threshold, in seconds, up to which a task is delayed for half of its estimated wait.

Longer delays are a fifth of the estimated wait, because an overestimate leaves permits unused.
"""
MAX_ESTIMATE_S: Final = 64.0
"""The maximum delay in seconds that is based on run times, because the tasks ahead in the list may finish early."""

RENEW_AFTER: Final = 0.2
STOP_AFTER: Final = 0.8
"""Fractions of a lease. A permit is renewed at `RENEW_AFTER`. If renewal fails, its task is stopped at `STOP_AFTER`.

This gives the task time to exit before another task gets its permit.
"""
KILL_AFTER: Final = 0.9
"""The fraction of a lease after which the fork server kills a task's process, in case this event loop is blocked."""
LOST_PERMIT: Final = "its permit expired"
NEVER_RUNS: Final = (Cancelled, Duplicate, FailedPermanently, Mismatch)
"""The outcomes that remove a task from a limit's waiting list if the task has not started."""


class PermitLost(TaskEvent, frozen=True, kw_only=True):
    """The task's `at_once` permit could not be renewed, so the task is being stopped.

    `still_running` is true if the task runs in a thread, which cannot be stopped.
    """

    still_running: bool

    level = "warning"


def delay_for(permit: Permit, wait: PermitWait) -> float:
    """Return how many seconds a waiting task can spend in a delay queue, or 0 if its turn is imminent."""
    by_rate_s = wait.rate_s + wait.position * wait.interval_s
    # Ignore a stall shorter than a lease. It may mean that a permit holder crashed, not that tasks are running longer.
    if wait.run_s:
        run_s = wait.run_s + SMOOTHING * max(0.0, wait.stalled_s - permit.lease_s)
    else:
        run_s = wait.stalled_s
    pace_s = max(MIN_INTERVAL_S, wait.lag_s)
    if wait.at_once:
        pace_s += run_s / wait.at_once
    pace_s = min(pace_s, MAX_INTERVAL_S)
    turn_s = (wait.position - wait.at_once) * pace_s
    by_guess_s = max(min(turn_s / 2, SAFE_ESTIMATE_S), min(turn_s / 5, MAX_ESTIMATE_S))

    spare_s = min(max(by_rate_s - AHEAD_S, by_guess_s), wait.recheck_s)
    if spare_s >= AHEAD_S or wait.position >= FRONT:
        return max(spare_s, AHEAD_S)
    return 0.0


@dataclass(slots=True, eq=False)
class _Request:
    """A pending request for a permit. `retry_at` is the time of the next try, on the event loop's clock."""

    held: HeldTask
    permit: Permit
    retry_at: float = 0.0


@dataclass(slots=True)
class _Waiting:
    """The pending requests for one key and priority, sorted by ticket. The timer retries only the first request."""

    requests: list[_Request] = field(default_factory=list[_Request])
    timer: asyncio.TimerHandle | None = None


class Limiter(ExecutorHooks):
    """The hooks for limited tasks. They manage the permits and pending permit requests of one executor."""

    postpones = True

    def __init__(self, executor: ExecutorContext) -> None:
        super().__init__(executor)
        self._store = executor.store
        self._limits = LimitStore(executor.store)
        config = executor.config
        self._config = config
        self._wake = executor.wake
        self._loop = asyncio.get_running_loop()
        self._service = config.scope
        self._deadlines: dict[HeldTask, PermitDeadline] = {}
        """The time at which each process task that holds a permit is killed, unless the permit is renewed."""
        self._channel = f"fog:limit:turns:{self._service}"
        self._requests: dict[HeldTask, _Request] = {}
        self._waiting: dict[tuple[str, int], _Waiting] = {}
        self._finished: dict[HeldTask, anyio.Event] = {}
        """For each task that holds a permit, the event that releases the permit."""
        self._keepers: dict[HeldTask, asyncio.Task[None]] = {}
        self._is_needed = anyio.Event()
        self._rules: dict[str, tuple[int, float]] = {}
        self._has_rules = False
        """Whether the store may be applying any of the `_rules`."""
        self._owner = random_hex(16)
        self._deployed_at = self._loop.time()
        self._is_redefined = anyio.Event()
        """Set when a task's limit differs from the announced `_rules`, because its module was loaded or reloaded."""
        timeout_s = min(STORE_TIMEOUT_S, config.limit_lease_s / 2)
        outage = ComponentOutage("limits", config.worker, executor.emit)
        self._breaker = CircuitBreaker(timeout_s, config.timings.limit_poll_s / 2, outage.update)

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return definition.limit is not None

    # -- acquiring

    @property
    def _timeout_s(self) -> float:
        return self._store.round_trip.extend(STORE_TIMEOUT_S)

    async def acquire(self, held: HeldTask) -> Verdict | Outcome | None:
        # A scheduled run or a retry can be published twice. The second copy must not wait for a permit, because the
        # first copy's result may expire in the meantime. The store cannot distinguish a claim from a start, so a task
        # must not be claimed before its deadline is checked.
        task = held.task
        may_have_twin = task.not_before is not None and (task.deadline is None or task.attempt > 1)
        if may_have_twin and not await self._executor.crashes.claim(held):
            return Duplicate()
        try:
            delay_s = await self._request(held)
        except TaskArgumentError as error:
            # The submitter's version of the task may use a different `per` option for its limit.
            if is_json(held.task.args, dict):
                return Mismatch(str(error))
            return FailedPermanently("bad_arguments", error_info(error))
        if delay_s is None:
            return None
        if delay_s:
            return Postponed(delay_s)
        return "await permit"

    async def _request(self, held: HeldTask) -> float | None:
        """Request a permit for a task.

        Returns:
            `None` if the task has a permit. Otherwise, the number of seconds that the task should spend in a delay
            queue, or 0 if it should `wait` in this executor.

        Raises:
            TaskArgumentError: The task's arguments do not include the value that `per` refers to.
        """
        request = self._requests.get(held)
        if request is None:
            request = self._add(held, self._permit(held))
        permit = request.permit
        asked = self._loop.time()
        # Set before the call, because a notification may arrive before the reply.
        request.retry_at = asked + self._config.timings.limit_poll_s * max(1.0, len(self._waiting) / LISTS_PER_POLL)
        deadline_s = self._until_deadline_s(held)
        try:
            wait = await self._breaker.call(self._limits.acquire, permit, max(0.0, deadline_s or 0.0))
        except StoreError:
            return backoff_for_hops(held.task.hops)  # Another worker may be able to reach the store.

        if wait is None:
            self.forget(held)
            if permit.at_once:
                if held.definition.mode == "process":
                    self._deadlines[held] = PermitDeadline(self._until_kill_s(permit, asked))
                finished = anyio.Event()
                self._finished[held] = finished
                # Renew outside the executor's jobs, because a thread and its permit outlive an executor restart.
                self._keepers[held] = self._loop.create_task(
                    self._keep(held, permit, asked, finished), context=Context()
                )
            return None

        request.retry_at = min(request.retry_at, self._loop.time() + wait.retry_after_s)
        delay_s = delay_for(permit, wait)
        if delay_s:
            return 0.0 if self._can_hold(request, wait) else delay_s
        if len(self._requests) <= MAX_WAITING:
            return 0.0
        return AHEAD_S if wait.position else MIN_STEP_S

    def _can_hold(self, request: _Request, wait: PermitWait) -> bool:
        """Return whether a task may wait in this executor although its turn is not imminent."""
        held = request.held
        if len(self._requests) > MAX_WAITING // 2 or len(held.task.args) > MAX_ARGS_BYTES:
            return False
        # A flow may have only a few windows of steps in workers, and its other branches need some of that capacity.
        limit = held.definition.limit
        ahead = wait.total if limit and limit.per else wait.position
        if held.task.sequence and ahead >= self._config.timings.flow_window:
            return False
        # Keep one task regardless of its position, because the tasks ahead of it may have been purged.
        return wait.position < FRONT or self._list_of(request.permit).requests[0] is request

    def _until_deadline_s(self, held: HeldTask) -> float | None:
        """Return the time until a task expires, or `None` if it has no deadline to meet."""
        task = held.task
        if task.deadline is None or task.attempt > 1:
            return None
        return (task.deadline - now_of(task, self._config.now(), self._store.clock)).total_seconds()

    def _permit(self, held: HeldTask) -> Permit:
        task = held.task
        limit = cast("Limit", held.definition.limit)
        return Permit(
            key=f"{self._service} {task.name} {held.definition.limit_key(task.args)}",
            channel=self._channel,
            ticket=f"{task.created.astimezone(UTC):%Y%m%d%H%M%S%f} {task.generation}:{task.id}",
            holder=f"{self._config.worker}:{random_hex(6)}",
            at_once=limit.at_once,
            interval_s=limit.interval_s,
            lease_s=self._config.limit_lease_s,
            level=PRIORITIES.index(task.priority),
        )

    # -- waiting

    def wait(self, held: HeldTask) -> None:
        """Arrange for `wake` to be called when a task should request its permit again."""
        self._is_needed.set()
        self._set_timer(self._list_of(self._requests[held].permit))

    def forget(self, held: HeldTask) -> None:
        """Discard a task's pending request or unused permit. Its ticket keeps its position on the waiting list."""
        if held.started is None:
            self.finished(held)
        request = self._requests.pop(held, None)
        if request is not None:
            waiting = self._list_of(request.permit)
            waiting.requests.remove(request)
            self._set_timer(waiting)
            if not waiting.requests:
                del self._waiting[request.permit.key, request.permit.level]

    async def settling(self, held: HeldTask, outcome: Outcome) -> None:
        self.forget(held)

    def settled(self, held: HeldTask, outcome: Outcome) -> None:
        if held.started is None and isinstance(outcome, NEVER_RUNS):
            self._executor.jobs.start(self._withdraw(held))

    async def _withdraw(self, held: HeldTask) -> None:
        """Remove a task that will never run from the waiting list, so that it does not delay the next task."""
        if not self._breaker.is_open:
            with suppress(StoreError, TaskArgumentError):
                await within(self._timeout_s, self._limits.release(self._permit(held), 0.0))

    async def run(self) -> None:
        """Announce this worker's limits and manage its waiting tasks, until cancelled."""
        async with anyio.create_task_group() as loops:
            loops.start_soon(self._announce)
            await self._is_needed.wait()
            loops.start_soon(self._listen)
            loops.start_soon(self._renew_tickets)

    async def _announce(self) -> None:
        """Keep this worker's limits in effect for all workers, as long as there is anything to announce."""
        while True:
            self._is_redefined = anyio.Event()
            rules: dict[str, tuple[int, float]] = {}
            for definition in self._executor.registry.definitions():
                limit = definition.limit
                rule = (limit.at_once, limit.interval_s) if limit else (0, 0.0)
                rules[f"{self._service} {definition.name}"] = rule
            if not self._rules.items() <= rules.items():  # A redefinition counts as a deploy, but a new task does not.
                self._deployed_at = self._loop.time()
            self._rules = rules
            renew_s = self._config.timings.limit_renew_s
            interval_s = self._config.timings.idle_s(renew_s)
            with suppress(StoreError):  # Until an announcement succeeds, another worker's rules may apply.
                self._has_rules = await self._send_rules(RENEW_WITHIN_S + interval_s - renew_s)
                renew_s = interval_s if self._has_rules else math.inf
            await _is_set_within(renew_s, self._is_redefined)

    async def _send_rules(self, ttl_s: float) -> bool:
        uptime_s = self._loop.time() - self._deployed_at
        request = self._limits.announce(self._channel, self._owner, uptime_s, self._rules, ttl_s)
        return await within(self._timeout_s, request)

    async def _retract(self) -> None:
        """Retract this worker's announcement, so that its limits no longer apply after it stops."""
        if self._has_rules and not self._breaker.is_open:
            with suppress(StoreError):  # The announcement also expires.
                await self._send_rules(0.0)

    async def _listen(self) -> None:
        """Wake tasks when the store sends notifications."""
        await self._store.subscribe(
            self._channel,
            LimitChanged,
            self._on_notification,
            retry_s=self._config.timings.limit_poll_s,
            on_subscribed=lambda: self._call_first(self._waiting.values()),
        )

    def _on_notification(self, changed: LimitChanged) -> None:
        subject = changed.subject
        if changed.turn is None:  # The rule of a limit, or the state of one key, has changed.
            for waiting in self._waiting.values():
                first = waiting.requests[0].permit
                if subject in (first.name, first.key):
                    self._call(waiting, first.ticket)
            return
        called_level, called_ticket = changed.turn
        for level in range(len(PRIORITIES)):
            waiting = self._waiting.get((subject, level))
            if waiting is not None:
                ticket = called_ticket if level == called_level else ""
                self._call(waiting, ticket)

    async def _renew_tickets(self) -> None:
        """Keep the tickets of the waiting tasks alive. Wake the tasks that have expired or lost their ticket."""
        while True:
            await anyio.sleep(self._config.timings.limit_renew_s)
            by_limit: defaultdict[str, list[_Request]] = defaultdict(list)
            for request in self._requests.values():
                by_limit[request.permit.name].append(request)
            for name, requests in by_limit.items():
                ttls_s = {request.permit.entry: self._ticket_ttl_s(request.held) for request in requests}
                try:
                    missing = await within(self._timeout_s, self._limits.renew_tickets(name, ttls_s))
                except StoreError:
                    self._call_first(self._waiting.values())  # Another worker may be able to reach the store.
                    break
                for request in requests:
                    if request.permit.entry in missing or ttls_s[request.permit.entry] <= 0:
                        self._wake(request.held)

    def _ticket_ttl_s(self, held: HeldTask) -> float:
        return min(RENEW_WITHIN_S, self._until_deadline_s(held) or math.inf)

    def _list_of(self, permit: Permit) -> _Waiting:
        return self._waiting[permit.key, permit.level]

    def _add(self, held: HeldTask, permit: Permit) -> _Request:
        if self._rules.get(permit.name) != (permit.at_once, permit.interval_s):
            self._is_redefined.set()
        request = _Request(held, permit)
        self._requests[held] = request
        waiting = self._waiting.setdefault((permit.key, permit.level), _Waiting())
        insort(waiting.requests, request, key=lambda queued: queued.permit.ticket)
        return request

    def _call_first(self, lists: Iterable[_Waiting]) -> None:
        for waiting in lists:
            self._call(waiting, waiting.requests[0].permit.ticket)

    def _call(self, waiting: _Waiting, ticket: str) -> None:
        """Wake the task with this ticket.

        Also wake the tasks with earlier tickets, because the store's waiting list has evidently lost them.
        """
        first = waiting.requests[0]
        # Retry the first request soon, in case the notified task misses its turn.
        first.retry_at = min(first.retry_at, self._loop.time() + SKIP_NEXT_S)
        self._set_timer(waiting)
        for request in waiting.requests:
            if request.permit.ticket > ticket:
                break
            request.retry_at = 0.0
            self._wake(request.held)

    def _set_timer(self, waiting: _Waiting) -> None:
        if waiting.timer is not None:
            waiting.timer.cancel()
        if waiting.requests:
            first = waiting.requests[0]
            waiting.timer = self._loop.call_at(first.retry_at, self._wake, first.held)

    # -- running

    def enter(self, held: HeldTask) -> None:
        current_deadline.set(self._deadlines.get(held))

    def finished(self, held: HeldTask) -> None:
        """Release a task's permit, if it has one."""
        finished = self._finished.pop(held, None)
        if finished is not None:
            finished.set()

    async def close(self) -> None:
        """Discard all requests, release all permits except those of stuck threads, and retract the announcement."""
        for held in list(self._requests):
            self.forget(held)
        over = {held: keeper for held, keeper in self._keepers.items() if not held.stuck_threads}
        for held in over:
            self.finished(held)
        await self._retract()
        if over:
            await asyncio.wait(over.values(), timeout=STORE_TIMEOUT_S)

    def _until_kill_s(self, permit: Permit, asked: float) -> float:
        return asked + permit.lease_s * KILL_AFTER - self._loop.time()

    async def _keep(self, held: HeldTask, permit: Permit, since: float, finished: anyio.Event) -> None:
        """Renew a permit until its task finishes, and then release it. `since` is when the permit was requested."""
        sure_s = permit.lease_s * STOP_AFTER
        is_lost = False
        is_store_failing = False

        def lose() -> None:
            nonlocal is_lost
            if is_lost or finished.is_set():
                return
            is_lost = True
            still_running = held.definition.mode == "thread" and held.started is not None
            fields = held.event_fields(self._config.worker, self._config.now())
            self._executor.emit(PermitLost(**fields, still_running=still_running))
            if still_running:  # A thread cannot be stopped, so a redelivery would run alongside it.
                return
            if held.started is None:
                outcome = Returned(LOST_PERMIT)
            elif is_store_failing:
                outcome = NotRun(LOST_PERMIT)
            else:  # A task that blocks the event loop loses its permit every time, and must not be rerun forever.
                outcome = Crashed(LOST_PERMIT)
            self._executor.stop(held, outcome)

        expiry = self._loop.call_at(since + sure_s, lose)
        renew_timeout_s = self._breaker.timeout_s
        try:
            while not await _is_set_within(permit.lease_s * RENEW_AFTER, finished):
                asked = self._loop.time()
                try:
                    is_held = await within(renew_timeout_s, self._limits.renew(permit))
                except StoreError:
                    is_store_failing = True
                else:
                    is_store_failing = False
                    if is_held and held in self._deadlines:
                        self._deadlines[held].extend(self._until_kill_s(permit, asked))
                    expiry.cancel()
                    lost_at = asked + sure_s if is_held else asked
                    expiry = self._loop.call_at(lost_at, lose)
            run_s = self._loop.time() - since if held.started else 0.0
            with suppress(StoreError):  # If the release fails, the permit is freed when its lease expires.
                await within(self._timeout_s, self._limits.release(permit, run_s))
        finally:
            expiry.cancel()
            del self._keepers[held]
            self._deadlines.pop(held, None)


async def _is_set_within(seconds: float, event: anyio.Event) -> bool:
    with anyio.move_on_after(seconds):
        await event.wait()
    return event.is_set()
