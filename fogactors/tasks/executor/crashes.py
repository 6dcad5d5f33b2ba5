"""Count how often a task has killed its process.

The broker's delivery count is only an upper bound, because it includes lost connections. Before RabbitMQ 4.3, it also
includes messages that were in transit when their consumer was cancelled, which the broker requeues without delivering
them. Executors therefore register each attempt in the store just before it starts. A process that survives releases its
registration, so each remaining registration indicates a crash.

For speed, an ordinary first delivery is registered only after it has run for a while, so an immediate crash leaves no
record. A failed delivery without a record is not counted as a crash. However, if the task later crashes its workers, it
reaches the thresholds for isolation and permanent failure one crash earlier.

After `SUSPECT_AFTER` crashes, a task is *isolated*: it runs alone in its process, unless it has a child process anyway.
After more than `CRASHES_ALLOWED`, it fails as `worker_lost`. An attempt also counts as a crash if the broker repeatedly
rejects a message that must follow it, such as its retry, or if it loses its permit while the store is available.

A message is replaced by a copy after `RECYCLE_AFTER` failed deliveries, because lost connections count toward the
broker's delivery limit. The copy carries the crash count, but not an unrecorded failure, so the task can run once more.
If no worker stays connected long enough to publish the copy, the reaper does so, and counts at least one crash.

While the store is unavailable or full, crashes are not counted. A task is then isolated on the basis of its failed
deliveries, and its copies are delayed. A `TaskQueue` that has no store counts every failed delivery as a crash.
"""

import asyncio
from typing import Any, Final
from weakref import WeakSet

import anyio
from msgspec.structs import replace

from fogactors.store import UNCOUNTED, AttemptStart
from fogactors.store.attempts import ClaimState
from fogactors.store.results import FINISHED_HOPS
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.store import GuardedStore
from fogactors.tasks.run.invoke import TimeLimits
from fogactors.util.entropy import random_hex
from fogactors.wire.messages import TaskMessage
from fogactors.wire.topology import TASK_DELIVERY_LIMIT

CRASHES_ALLOWED: Final = 3
"""The maximum number of times that an attempt may crash its process. One more crash fails the task permanently."""
SUSPECT_AFTER: Final = 2
"""The number of crashes after which a task runs alone."""
RECYCLE_AFTER: Final = TASK_DELIVERY_LIMIT // 2
"""The delivery count at which a message is replaced by a copy, so that the broker does not dead-letter it."""
RECYCLE_DELAY_S: Final = 16.0
"""The delay for the copy that replaces a message after `RECYCLE_AFTER` deliveries, in seconds.

The delay applies if the store cannot confirm whether the task has crashed its workers, or if the reaper publishes the
copy because no worker stayed connected long enough to do so.
"""
RECHECK_S: Final = 1.0
"""The time in seconds for a disconnected worker to release its registration before a crash count becomes final."""
BACKGROUND_REQUESTS: Final = 8
"""The maximum number of concurrent store requests for attempts that have already started.

Thousands of tasks can be due at once. Without a limit, their requests would time out and look like a store outage.
"""


def is_always_registered(task: TaskMessage) -> bool:
    """Return whether every start of this task is registered in the store, even on the first delivery."""
    if task.attempt > 1 or task.may_be_duplicate:
        return True
    return bool(task.not_before or task.wait_s or task.deadline or task.submission)


def start_of(task: TaskMessage, name: str = "") -> AttemptStart:
    """Return the store's record for a start of this copy of a task. `name` identifies the delivery."""
    # `not_before` distinguishes two publishes of the same retry. Republishing a message does not change it.
    mark = task.submission or ""
    if not mark and task.not_before is not None:
        mark = task.not_before.isoformat()
    return AttemptStart(task.id, task.generation, task.attempt, mark, task.hops, name)


def is_suspect(held: HeldTask) -> bool:
    """Return whether a task is suspected of crashing its workers, which would also kill their other tasks."""
    return possible_crashes(held) >= SUSPECT_AFTER and held.definition.mode != "process"


def possible_crashes(held: HeldTask) -> int:
    """Return an upper bound on a task's crash count, including failed deliveries that left no record."""
    most = held.task.crashes + _failed_deliveries(held)
    if held.crashes is None:
        return most
    unrecorded = 0 if is_always_registered(held.task) else 1
    return min(most, held.crashes + unrecorded)


def _failed_deliveries(held: HeldTask) -> int:
    return held.delivery.delivery_count or 0


def _crashes(held: HeldTask, unreleased: int) -> int:
    """Return a task's crash count, given the number of earlier registrations that were not released."""
    new_crashes = _failed_deliveries(held)
    if unreleased != UNCOUNTED:
        new_crashes = min(new_crashes, unreleased)
    return held.task.crashes + new_crashes


def _update_crashes(held: HeldTask, starts: int | None) -> None:
    """Update `held.crashes` from the store's reply to a registration. `starts` includes that registration."""
    if starts == UNCOUNTED:
        held.crashes = _crashes(held, UNCOUNTED)
    elif starts:
        held.crashes = _crashes(held, starts - 1)


_counters: Final[WeakSet[CrashCounter]] = WeakSet()


def other_starts(cause: asyncio.Task[Any] | None) -> list[AttemptStart]:
    """Return this process's registrations that must not count as crashes if it is killed because of `cause`.

    Call this from another thread while the event loop is blocked. The list is empty if any attempt may be the cause.
    """
    if cause not in TimeLimits.running():
        return []
    return [start for counter in _counters for start in counter.other_starts(cause)]


class CrashCounter:
    """The part of an executor that registers attempts in the store in order to count crashes."""

    def __init__(self, store: GuardedStore, worker: str) -> None:
        self._store = store
        self._worker = worker
        self._registered: dict[HeldTask, AttemptStart] = {}
        self._to_release: dict[AttemptStart, None] = {}
        self._is_flushing = False
        self._background = anyio.Semaphore(BACKGROUND_REQUESTS)
        _counters.add(self)

    def other_starts(self, cause: object) -> list[AttemptStart]:
        """Return the registrations, except the one for the attempt that runs in the asyncio task `cause`."""
        registered = [start for held, start in self._registered.items() if (held.batch or held).job is not cause]
        return [*self._to_release, *registered]

    async def register(self, held: HeldTask, *, unless_finished: bool = False) -> bool:
        """Register an attempt that is about to start, and update `held.crashes` if the store replies.

        Returns:
            False if the attempt must not run, because a later attempt or a newer copy of the message has started.
            With `unless_finished`, also false if the task has any result, or if the request failed.
        """
        start = self._start_of(held)
        has_deadline = held.task.deadline is not None and held.task.attempt == 1
        if has_deadline and not await self.has_started_before(held):
            start = replace(start, is_revocable=True)  # The executor may still have to requeue the task unstarted.
        start = self._registered.setdefault(held, start)
        if unless_finished:
            starts = await self._store.start_unfinished(start, held.limit_s)
        else:
            starts = await self._store.start_attempt(start, held.limit_s)
        _update_crashes(held, starts)

        if starts is not None and starts > 1 and possible_crashes(held) > CRASHES_ALLOWED:
            held.crashes = None
            # A worker that has only lost its connection may be about to release its registration.
            await anyio.sleep(RECHECK_S)
            start = self._registered.setdefault(held, start)  # If it was released meanwhile, it needs another release.
            starts = await self._store.start_attempt(start, held.limit_s)
            _update_crashes(held, starts)
        return starts != 0

    async def claim(self, held: HeldTask) -> bool:
        """Prevent other copies of an attempt from running, without counting a start.

        Return false if another copy claimed the attempt first.
        """
        if self._store.is_unavailable:
            return True
        start = self._start_of(held)
        starts = await self._store.start_attempt(start, held.limit_s)
        if starts != 0 and not await self._store.release_start(start):
            self._to_release[start] = None
        return starts != 0

    async def claim_submission(self, held: HeldTask) -> tuple[ClaimState, int] | None:
        """Register an attempt only if it has never started. See `Store.claim_attempt`."""
        if self._store.is_unavailable:
            return None
        start = replace(self._start_of(held), is_revocable=True, is_claim=True)
        self._registered[held] = start
        reply = await self._store.claim_attempt(start, held.limit_s)
        if reply is not None and reply[0] != "claimed":
            self.forget(held)
        return reply

    async def revoke(self, held: HeldTask) -> None:
        """Remove the claim of an attempt that has not run, before another worker receives its message."""
        start = self._registered.pop(held, None)
        if start is not None and not await self._store.release_start(start):
            self._to_release[start] = None

    async def finish(self, held: HeldTask) -> None:
        """Mark an attempt as finished without a result, so that a redelivery is treated as a duplicate."""
        await self._store.start_attempt(replace(self._start_of(held), hops=FINISHED_HOPS), held.limit_s)

    def is_registered(self, held: HeldTask) -> bool:
        return held in self._registered

    async def register_started(self, held: HeldTask) -> None:
        """Register a started attempt, unless it is already registered or its delivery has been lost."""
        is_held = held.stage != "done" and not held.subscription.is_closed
        if is_held and held.started is not None and held not in self._registered:
            start = self._start_of(held)
            self._registered[held] = start
            async with self._background:
                if self._registered.get(held) is start and held.result is None:  # The task may have finished by now.
                    await self._store.start_attempt(start, held.limit_s)

    async def recount(self, held: HeldTask) -> None:
        """Lower a finished attempt's crash count if a worker that was presumed crashed has released its registration.

        A redelivery can start before the worker that lost the connection has reached the store.
        """
        if held.crashes is not None and held.crashes > held.task.crashes and held in self._registered:
            starts = await self._store.count_starts(self._start_of(held))
            if starts is not None and starts.unreleased > 0:
                held.crashes = min(held.crashes, _crashes(held, starts.unreleased - 1))

    async def count(self, held: HeldTask) -> int | None:
        """Return the crash count for a copy of a task's message, or `None` if the store does not reply.

        A later release cannot lower the count in a message, so new crashes are always confirmed with the store.
        """
        if held.crashes is not None:
            most = held.crashes
        elif held.started is None:
            most = held.task.crashes + _failed_deliveries(held)
        else:
            most = held.task.crashes
        if most <= held.task.crashes:
            return held.task.crashes

        others = await self._count_others(held)
        if others is not None and others > 0 and not self._store.is_draining:
            await anyio.sleep(RECHECK_S)
            others = await self._count_others(held)
        if others is None:
            return None
        return min(most, _crashes(held, others))

    async def _count_others(self, held: HeldTask) -> int | None:
        """Release this worker's registrations of a task, and count the rest. Return `None` during a store outage."""
        self.release(held)
        own_starts = [start for start in self._to_release if start.task_id == held.task.id]
        for start in own_starts:
            if self._store.is_unavailable or not await self._store.release_start(start):
                return None
            self._to_release.pop(start, None)
        starts = await self._store.count_starts(self._start_of(held))
        return None if starts is None else starts.unreleased

    async def has_started_before(self, held: HeldTask) -> bool:
        """Return whether any worker has started this task. The task must satisfy `is_always_registered`."""
        if held.may_have_run:
            starts = await self._store.count_starts(self._start_of(held))
            if starts is not None:
                return starts.has_started
        return _failed_deliveries(held) > 0

    def release(self, held: HeldTask) -> None:
        """Schedule the removal of a task's registration, because the process has survived. Call `flush` afterward."""
        start = self._registered.pop(held, None)
        if start is None:
            return
        if held.started is not None:
            start = replace(start, is_revocable=False)
        self._to_release[start] = None

    def forget(self, held: HeldTask) -> None:
        """Leave a task's registration in the store. It counts as a crash if the same message is redelivered."""
        self._registered.pop(held, None)

    @property
    def needs_flush(self) -> bool:
        return bool(self._to_release) and not self._is_flushing

    async def flush(self) -> None:
        """Remove the released registrations from the store. Failed removals are retried on the next call."""
        # A lost connection schedules one flush per task. Without this check, each flush would send a store request
        # for every task.
        if not self._is_flushing:
            await self._remove_released()

    async def _remove_released(self) -> None:
        async def remove(start: AttemptStart) -> None:
            async with self._background:
                if await self._store.release_start(start):
                    self._to_release.pop(start, None)

        self._is_flushing = True
        try:
            async with anyio.create_task_group() as group:
                for start in self._to_release:
                    group.start_soon(remove, start)
        finally:
            self._is_flushing = False

    async def release_all(self) -> None:
        """Remove all registrations when the executor stops."""
        for held in tuple(self._registered):
            self.release(held)
        await self._remove_released()

    def _start_of(self, held: HeldTask) -> AttemptStart:
        return start_of(held.task, f"{self._worker}:{random_hex(6)}")
