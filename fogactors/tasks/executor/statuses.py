"""Copy the statuses of an executor's tasks to the store, so that clients do not have to ask every worker.

The executor compares its tasks with the stored statuses at short intervals, and writes the differences in batches. A
task that finishes within one interval is never written. The statuses of a dead worker expire.

Each status has a version, which increases only when the status changes. The store ignores writes of an older version,
so a renewal, a retried write or a delayed write cannot replace a newer status.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from contextlib import suppress

import anyio

from fogactors.errors import StoreError, WireError
from fogactors.store import Store
from fogactors.store.breaker import within
from fogactors.store.statuses import StatusUpdate
from fogactors.tasks.executor.inspection import Inspector
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.util.clock import loop_time
from fogactors.util.timings import Timings
from fogactors.wire.codec import encode


class StatusWriter:
    """The part of an executor that keeps the statuses of its tasks in the store."""

    def __init__(self, reporter: Inspector, store: Store, timings: Timings) -> None:
        self._reporter = reporter
        self._store = store.statuses
        self._round_trip = store.round_trip
        self._clock = store.clock
        self._timings = timings
        self._known: Mapping[str, HeldTaskStatus] = {}
        self._versions: dict[str, int] = {}
        self._has_work = asyncio.Event()
        self._review_at = self._renew_at = -math.inf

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
            if statuses or self._reporter.has_tasks:
                self.wake()
            try:
                await self._write(statuses)
            except (StoreError, WireError):
                # The stored statuses are now unknown, so write them all again. Obsolete statuses will expire.
                self._renew_at = -math.inf
                await anyio.sleep(self._timings.retry_s)
            # Keep the versions of removed statuses until after the write, so that `close` can repeat the removal if the
            # write is interrupted.
            self._versions = {id_: self._versions[id_] for id_ in statuses}

    async def close(self) -> None:
        """Remove all statuses when the executor stops."""
        with suppress(StoreError):
            await within(self._round_trip.extend(self._timings.store_timeout_s), self._write({}))

    def _collect(self) -> Mapping[str, HeldTaskStatus]:
        # Thousands of tasks may be suspended, so check their statuses less often than those of other tasks.
        now = loop_time()
        if is_review_due := now >= self._review_at:
            self._review_at = now + self._timings.executor_tick_s
        return self._reporter.statuses(self._known, self._timings.status_s, review_suspended=is_review_due)

    async def _write(self, statuses: Mapping[str, HeldTaskStatus]) -> None:
        now = loop_time()
        ttl_s = self._timings.status_ttl_s
        if is_renewal_due := now >= self._renew_at:
            self._renew_at = now + ttl_s / 3
        updates = [StatusUpdate(id_, version) for id_, version in self._versions.items() if id_ not in statuses]
        next_version = int(self._clock.now().timestamp() * 1e6)
        changed = {id_ for id_, status in statuses.items() if status != self._known.get(id_)}
        # Versions must increase even if the clock jumps backward, which can happen when its offset from the store's
        # clock is measured again.
        for id_ in changed:
            self._versions[id_] = max(next_version, self._versions.get(id_, 0) + 1)
        self._known = statuses
        for id_ in statuses if is_renewal_due else changed:
            status = statuses[id_]
            updates.append(StatusUpdate(id_, self._versions[id_], encode(status), status.state == "waiting"))
        await self._store.update(updates, ttl_s)
