"""The limits of tasks in one executor: ask the store for a permit, wait for it, and keep it while the task runs.

A task asks when it has a slot, so that a permit is used at once. Without a permit it gives the slot up, and its ticket
is on the store's waiting list. Where the task waits depends on its position there:

* Near the front it stays in the executor, unsettled, until a notice calls its ticket. The shortest delay queue takes a
  second, so short tasks would crawl if all waited there.
* Further back it goes to a delay queue, the longer the further back, and returns before its turn. So a backlog neither
  blocks its queue nor circles through the broker every second.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from datetime import UTC
from typing import Final
from uuid import uuid4

import anyio

from fogactors.errors import StoreError, TaskArgumentError
from fogactors.store import Store
from fogactors.store.breaker import CircuitBreaker, within
from fogactors.store.limits import SKIP_NEXT_S, SMOOTHING, Permit, PermitWait
from fogactors.tasks.events import LimitsUnavailable, PermitLost
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.process.lifetime import PermitDeadline
from fogactors.tasks.retry import MIN_STEP_S, backoff_for_hops
from fogactors.tasks.task import Limit

AHEAD_S: Final = 4.0
"""A task returns this long before its turn, and leaves only for at least as long: a return costs as much as a run."""
FRONT: Final = 500
"""The positions of one limit that may wait in executors."""
MAX_WAITING: Final = 1000
"""Tasks that may wait in one executor."""
STORE_TIMEOUT_S: Final = 2.0
"""The deadline of one call to the store."""

MIN_INTERVAL_S: Final = 0.004
MAX_INTERVAL_S: Final = 0.5
"""The range of the estimated time between two starts. The upper end keeps tasks near in case runs become shorter."""
SAFE_ESTIMATE_S: Final = 16.0
"""A wrong estimate may leave permits unused. Up to this delay half of it is relied on, and beyond only a fifth."""
MAX_ESTIMATE_S: Final = 64.0
MAX_DELAY_S: Final = 1024.0
"""The longest delay by an estimated run time, and by a rate. The tasks before this one may be short, or cancelled."""

RENEW_AFTER: Final = 0.2
STOP_AFTER: Final = 0.8
"""Parts of a lease. Without a renewal a task is stopped early enough to end before another one gets its permit."""
KILL_AFTER: Final = 0.9
"""The part of a lease after which the guard process kills a task's process, in case this event loop is blocked."""


def delay_for(permit: Permit, wait: PermitWait) -> float:
    """Return for how many seconds a waiting task should go to a delay queue; 0 if it should stay."""
    by_rate_s = wait.rate_s + wait.position * permit.interval_s
    # A stall of up to a lease may be a crashed holder, which says nothing about run times.
    run_s = wait.run_s + SMOOTHING * max(0.0, wait.stalled_s - permit.lease_s) if wait.run_s else wait.stalled_s
    pace_s = min(max(MIN_INTERVAL_S, wait.lag_s) + (run_s / permit.at_once if permit.at_once else 0.0), MAX_INTERVAL_S)
    turn_s = (wait.position - permit.at_once) * pace_s
    by_guess_s = max(min(turn_s / 2, SAFE_ESTIMATE_S), min(turn_s / 5, MAX_ESTIMATE_S))
    spare_s = max(min(by_rate_s - AHEAD_S, MAX_DELAY_S), by_guess_s)
    return max(spare_s, AHEAD_S) if spare_s >= AHEAD_S or wait.position >= FRONT else 0.0


@dataclass(slots=True, eq=False)
class _Request:
    """A task that has asked for a permit. `retry_at`: when it asks again, on the event loop's clock."""

    held: HeldTask
    permit: Permit
    retry_at: float = 0.0


@dataclass(slots=True)
class _Waiting:
    """The requests for one limit, by ticket. Only the first one asks again, when the timer fires."""

    requests: list[_Request] = field(default_factory=list[_Request])
    timer: asyncio.TimerHandle | None = None


class Limiter:
    """The permits of one executor, and its requests for them.

    Args:
        store: the store.
        config: the executor's configuration.
        emit: takes log events.
        wake: lets a waiting task ask again.
        stop: ends the attempt of a task that has lost its permit.
    """

    def __init__(
        self,
        store: Store,
        config: ExecutorConfig,
        *,
        emit: Callable[[object], None],
        wake: Callable[[HeldTask], None],
        stop: Callable[[HeldTask], None],
    ) -> None:
        self._store = store
        self._config = config
        self._emit = emit
        self._wake = wake
        self._stop = stop
        self._loop = asyncio.get_running_loop()
        self._service = config.routes.name if config.routes else ""
        self._channel = f"fog:limit:{self._service}"
        self._requests: dict[HeldTask, _Request] = {}
        self._waiting: dict[str, _Waiting] = {}
        self._finished: dict[HeldTask, anyio.Event] = {}
        """The tasks that have a permit."""
        self._keepers: dict[HeldTask, asyncio.Task[None]] = {}
        self._is_needed = anyio.Event()
        timeout_s = min(STORE_TIMEOUT_S, config.limit_lease_s / 2)
        self._breaker = CircuitBreaker(timeout_s, config.timings.limit_poll_s / 2, self._report)

    # -- asking

    async def acquire(self, held: HeldTask, limit: Limit) -> float | None:
        """Ask for the permit of a task.

        Returns:
            `None` if it may run, until `release`. 0 if it should `wait` here. Otherwise its seconds in a delay queue.

        Raises:
            TaskArgumentError: its arguments lack what `per` names.
        """
        request = self._requests.get(held) or self._add(held, self._permit(held, limit))
        permit, asked = request.permit, self._loop.time()
        # Set before the call, because a notification may arrive before the reply.
        request.retry_at = asked + self._config.timings.limit_poll_s
        try:
            wait = await self._breaker.call(self._store.limits.acquire, permit)
        except StoreError:
            return backoff_for_hops(held.task.hops)  # Another worker may be able to reach the store.
        if wait is None:
            self.forget(held)
            if permit.at_once:
                if held.definition.mode == "process":
                    held.permit_deadline = PermitDeadline(self._until_kill_s(permit, asked))
                finished = self._finished[held] = anyio.Event()
                # Not a job of the executor: a thread outlives an executor that restarts, and so must its permit.
                self._keepers[held] = self._loop.create_task(
                    self._keep(held, permit, asked, finished), context=Context()
                )
            return None
        request.retry_at = min(request.retry_at, self._loop.time() + wait.retry_after_s)
        if len(self._requests) <= MAX_WAITING:
            return delay_for(permit, wait)
        return delay_for(permit, wait) or (AHEAD_S if wait.position else MIN_STEP_S)

    def _permit(self, held: HeldTask, limit: Limit) -> Permit:
        task = held.task
        return Permit(
            key=f"{self._service} {task.name} {held.definition.limit_key(task.args)}",
            channel=self._channel,
            ticket=f"{task.created.astimezone(UTC):%Y%m%d%H%M%S%f} {task.id}",
            holder=f"{self._config.worker}:{uuid4().hex[:12]}",
            at_once=limit.at_once,
            interval_s=limit.interval_s,
            lease_s=self._config.limit_lease_s,
        )

    def _report(self, error: str) -> None:
        if error:
            self._emit(LimitsUnavailable(at=self._config.now(), worker=self._config.worker, error=error))

    # -- waiting

    def wait(self, held: HeldTask) -> None:
        """Wake a task when it should ask again."""
        self._is_needed.set()
        self._set_timer(self._waiting[self._requests[held].permit.key])

    def forget(self, held: HeldTask) -> None:
        """Drop the request of a task, or a permit that it has not used. Its ticket keeps its position."""
        if held.started is None:
            self.release(held)
        if (request := self._requests.pop(held, None)) is not None:
            waiting = self._waiting[request.permit.key]
            waiting.requests.remove(request)
            self._set_timer(waiting)
            if not waiting.requests:
                del self._waiting[request.permit.key]

    async def withdraw(self, held: HeldTask, limit: Limit) -> None:
        """Take a task that will never run off the waiting list, so that the next one need not wait for it."""
        if not self._breaker.is_open:
            with suppress(StoreError, TaskArgumentError):
                await within(STORE_TIMEOUT_S, self._store.limits.release(self._permit(held, limit), 0.0))

    async def listen(self) -> None:
        """Wake the tasks that the store calls, from the first wait on. Runs until cancelled."""
        await self._is_needed.wait()
        while True:
            with suppress(StoreError):
                async with self._store.listen(self._channel) as notifications:
                    for waiting in self._waiting.values():  # their notices may have been missed
                        self._call(waiting, waiting.requests[0].permit.ticket)
                    async for notification in notifications:
                        key, _, ticket = notification.partition("\n")
                        if key in self._waiting:
                            self._call(self._waiting[key], ticket)
            await anyio.sleep(self._config.timings.limit_poll_s)

    def _add(self, held: HeldTask, permit: Permit) -> _Request:
        request = self._requests[held] = _Request(held, permit)
        insort(self._waiting.setdefault(permit.key, _Waiting()).requests, request, key=lambda it: it.permit.ticket)
        return request

    def _call(self, waiting: _Waiting, ticket: str) -> None:
        """Wake a ticket, and earlier ones, which are missing from the store's list."""
        first = waiting.requests[0]
        first.retry_at = min(first.retry_at, self._loop.time() + SKIP_NEXT_S)  # the ticket may not come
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

    def release(self, held: HeldTask) -> None:
        """Give up the permit of a task, if it has one."""
        if (finished := self._finished.pop(held, None)) is not None:
            finished.set()

    async def close(self) -> None:
        """Drop all requests, and release all permits except those of threads that run on."""
        for held in list(self._requests):
            self.forget(held)
        over = {held: keeper for held, keeper in self._keepers.items() if not held.stuck_threads}
        for held in over:
            self.release(held)
        if over:
            await asyncio.wait(over.values(), timeout=STORE_TIMEOUT_S)

    def _until_kill_s(self, permit: Permit, asked: float) -> float:
        return asked + permit.lease_s * KILL_AFTER - self._loop.time()

    async def _keep(self, held: HeldTask, permit: Permit, since: float, finished: anyio.Event) -> None:
        """Renew a permit until its task has ended, then release it. `since`: when it was asked for."""
        sure_s, is_lost = permit.lease_s * STOP_AFTER, False

        def lose() -> None:
            nonlocal is_lost
            if not is_lost and not finished.is_set():
                is_lost, still_running = True, held.definition.mode == "thread" and held.started is not None
                self._emit(
                    PermitLost(
                        **held.event_fields(self._config.worker, self._config.now()), still_running=still_running
                    )
                )
                if not still_running:  # a thread that is delivered again would run beside itself
                    self._stop(held)

        expiry = self._loop.call_at(since + sure_s, lose)
        try:
            while not await _is_set_within(permit.lease_s * RENEW_AFTER, finished):
                asked = self._loop.time()
                with suppress(StoreError):
                    is_held = await within(STORE_TIMEOUT_S, self._store.limits.renew(permit))
                    if is_held and held.permit_deadline is not None:
                        held.permit_deadline.extend(self._until_kill_s(permit, asked))
                    expiry.cancel()
                    expiry = self._loop.call_at(asked + (sure_s if is_held else 0.0), lose)
            run_s = self._loop.time() - since if held.started else 0.0
            with suppress(StoreError):  # then the lease ends by itself
                await within(STORE_TIMEOUT_S, self._store.limits.release(permit, run_s))
        finally:
            expiry.cancel()
            del self._keepers[held]


async def _is_set_within(seconds: float, event: anyio.Event) -> bool:
    with anyio.move_on_after(seconds):
        await event.wait()
    return event.is_set()
