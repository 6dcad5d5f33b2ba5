"""The store operations of an executor, which continues without a reply while the store is unavailable."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final, TypeVar
from uuid import uuid4

import anyio

from fogactors.errors import StoreError
from fogactors.messages import TaskMessage, TaskResult
from fogactors.store import AttemptStart, Recorded, Store
from fogactors.store.breaker import CircuitBreaker
from fogactors.store.clock import Clock
from fogactors.tasks.events import ResultStoreRecovered, ResultStoreUnavailable
from fogactors.timings import Timings

_PROBE: Final = AttemptStart("", 0, 0, "", 0)
"""A start of no task. Writing it shows that results can be written."""

T = TypeVar("T")


class GuardedStore:
    """The store, as one executor uses it.

    It emits a `ResultStoreUnavailable` when the store becomes unavailable, and another one when it has recovered.

    Attributes:
        unrecorded: results that were published to `results.pending` instead. The `Settler` counts them.
    """

    def __init__(
        self,
        store: Store,
        *,
        worker: str,
        emit: Callable[[object], None],
        now: Callable[[], datetime],
        result_ttl_s: float,
        timings: Timings,
    ) -> None:
        self._store = store
        self._worker = worker
        self._emit = emit
        self._now = now
        self._result_ttl_s = result_ttl_s
        self._breaker = CircuitBreaker(timings.store_timeout_s, timings.retry_s, self._report)
        self.unrecorded = 0

    @property
    def clock(self) -> Clock:
        """The store's clock."""
        return self._store.clock

    @property
    def is_unavailable(self) -> bool:
        """Whether the last call failed."""
        return self._breaker.is_open

    async def read(self, function: Callable[[], Awaitable[T]]) -> T | None:
        """Make a call that only reads. Return `None` if the store does not answer."""
        return await self._breaker.try_call(function, can_close=False)

    async def read_clock(self) -> None:
        """Read the store's clock. If it does not answer, the next heartbeat reads it."""
        await self._breaker.try_call(self._store.read_clock, can_close=False)

    async def record(self, result: TaskResult) -> Recorded | None:
        """Store a result. Return `None` if the store is unavailable."""
        return await self._breaker.try_call(lambda: self._store.record(result, ttl_s=self._result_ttl_s))

    async def record_new(self, results: Sequence[TaskResult]) -> list[int]:
        """Store several results at once, as `Store.record_new` does. Return the positions of those not stored."""
        others = await self._breaker.try_call(lambda: self._store.record_new(results, ttl_s=self._result_ttl_s))
        return list(range(len(results))) if others is None else others

    async def result(self, task: TaskMessage) -> TaskResult | None:
        """Return the result of this generation of a task, or of a newer one.

        Return `None` if there is none, or if the store does not answer. Then the task may run twice, but it has one
        result.
        """
        result = await self._breaker.try_call(lambda: self._store.result(task.id), can_close=False)
        return result if result is not None and result.generation >= task.generation else None

    def start_of(self, task: TaskMessage) -> AttemptStart:
        """Return the start of a task that has just been delivered.

        Its `not_before` distinguishes two publishes of the same retry: each has its own, and republishing keeps it.
        """
        mark = task.not_before.isoformat() if task.not_before is not None else ""
        return AttemptStart(
            task.id, task.generation, task.attempt, mark, task.hops, f"{self._worker}:{uuid4().hex[:12]}"
        )

    async def start_attempt(self, start: AttemptStart, limit_s: float) -> int | None:
        """Count the start of an attempt that takes at most `limit_s` seconds, as `Store.start_attempt` does.

        Return `None` if the store does not answer; the attempt may run then.
        """
        return await self._breaker.try_call(
            lambda: self._store.start_attempt(start, ttl_s=self._result_ttl_s + limit_s)
        )

    async def release_start(self, start: AttemptStart) -> None:
        """Release a start, so that it does not count as a crash.

        This call is made even while the store is considered unavailable, because an unreleased start counts as a crash.
        """
        with anyio.move_on_after(self._breaker.timeout_s), suppress(StoreError):
            await self._store.release_start(start)

    async def check_recovery(self) -> None:
        """Ask an unavailable store whether it has recovered, so that this is noticed without any task."""
        if self._breaker.is_open:
            await self._breaker.try_call(lambda: self._store.start_attempt(_PROBE, ttl_s=1.0))

    def _report(self, error: str) -> None:
        at, count = self._now(), self.unrecorded
        if error:
            self._emit(ResultStoreUnavailable(at=at, worker=self._worker, unrecorded=count, error=error))
        else:
            self._emit(ResultStoreRecovered(at=at, worker=self._worker, unrecorded=count))
