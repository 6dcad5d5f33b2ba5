"""Copy the statuses of an executor's tasks to the store, so that clients do not have to ask every worker.

The executor compares its tasks with the stored statuses at short intervals, and writes the differences in batches. A
task that finishes within a quarter of an interval is never written. The statuses of a dead worker expire.

Each status has a version, which increases only when the status changes. The store ignores writes of an older version,
so a renewal, a retried write or a delayed write cannot replace a newer status.
"""

import asyncio
import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import anyio

from fogactors.errors import StoreError, WireError
from fogactors.store import Store
from fogactors.store.breaker import within
from fogactors.store.statuses import StatusUpdate
from fogactors.tasks.executor.inspection import Inspector
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.util.clock import loop_time
from fogactors.util.entropy import jittered
from fogactors.util.timings import Timings
from fogactors.wire.codec import encode

RENEWALS_PER_TTL: Final = 3
"""The number of times that an unchanged status is written again within its time to live."""


class StatusWriter:
    """The part of an executor that keeps the statuses of its tasks in the store."""

    def __init__(self, inspector: Inspector, store: Store, timings: Timings) -> None:
        self._inspector = inspector
        self._store = store.statuses
        self._round_trip = store.round_trip
        self._clock = store.clock
        self._timings = timings
        self._known: Mapping[str, HeldTaskStatus] = {}
        self._versions: dict[str, int] = {}
        self._has_work = asyncio.Event()
        self._review_at = -math.inf
        self._renew_at = -math.inf

    def wake(self) -> None:
        """Signal that the executor holds tasks. Status changes are not checked while the executor is idle."""
        self._has_work.set()

    async def run(self) -> None:
        """Keep the statuses up to date until cancelled."""
        while True:
            await self._has_work.wait()
            await anyio.sleep(self._timings.status_s)
            self._has_work.clear()
            statuses = self._collect()
            if statuses or self._inspector.has_tasks:
                self.wake()
            try:
                await self._write(statuses)
            except StoreError, WireError:
                # The stored statuses are now unknown, so write them all again. Obsolete statuses will expire.
                self._renew_at = -math.inf
                await anyio.sleep(jittered(self._timings.retry_s))
            # Keep the versions of removed statuses until after the write, so that `close` can repeat the removal if the
            # write is interrupted.
            self._versions = {task_id: self._versions[task_id] for task_id in statuses}

    async def close(self) -> None:
        """Remove all statuses when the executor stops."""
        with suppress(StoreError):
            await within(self._round_trip.extend(self._timings.store_timeout_s), self._write({}))

    def _collect(self) -> Mapping[str, HeldTaskStatus]:
        # Thousands of tasks may be suspended, so check their statuses less often than those of other tasks.
        now = loop_time()
        is_review_due = now >= self._review_at
        if is_review_due:
            self._review_at = now + self._timings.executor_tick_s
        return self._inspector.statuses(self._known, self._timings.status_s, review_suspended=is_review_due)

    async def _write(self, statuses: Mapping[str, HeldTaskStatus]) -> None:
        now = loop_time()
        ttl_s = self._timings.status_ttl_s
        is_renewal_due = now >= self._renew_at
        if is_renewal_due:
            self._renew_at = now + ttl_s / RENEWALS_PER_TTL

        # An update without a status removes the stored one.
        updates = [
            StatusUpdate(task_id, version) for task_id, version in self._versions.items() if task_id not in statuses
        ]

        next_version = int(self._clock.now().timestamp() * 1e6)  # A version is a time in microseconds.
        changed = {task_id for task_id, status in statuses.items() if status != self._known.get(task_id)}
        # Versions must increase even if the clock jumps backward, which can happen when its offset from the store's
        # clock is measured again.
        for task_id in changed:
            self._versions[task_id] = max(next_version, self._versions.get(task_id, 0) + 1)
        self._known = statuses

        to_write = statuses if is_renewal_due else changed
        for task_id in to_write:
            status = statuses[task_id]
            updates.append(StatusUpdate(task_id, self._versions[task_id], encode(status), status.state == "waiting"))
        await self._store.update(updates, ttl_s)
