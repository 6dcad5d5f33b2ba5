"""An executor's local copy of the set of cancelled tasks.

A cancellation is stored and then sent to all executors as a command. Executors remember it, because the task may still
be queued or delayed. They reload the whole set whenever they connect, and poll it while they are disconnected. Checking
a delivery therefore needs no store request. If a task starts before the executor learns of its cancellation, the task
is interrupted.

If the store loses data, each executor writes back the cancellations that it remembers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import anyio

from fogactors.clock import loop_time
from fogactors.errors import StoreError, WireError
from fogactors.messages import TaskMessage
from fogactors.store import Store
from fogactors.store.flows import FLOW
from fogactors.store.loss import DataLoss
from fogactors.tasks.executor.flows import flow_of, is_replay
from fogactors.timings import Timings

MAX_NOTIFIED: Final = 100_000
"""The maximum number of cancellations from commands to keep in memory. The store keeps the complete set."""
POLL_BACKOFF: Final = 20
"""The minimum ratio of the polling interval to the time that it takes to load the cancellations.

All executors poll during a broker outage. This ratio makes them poll less often if the store slows down.
"""


class Loader:
    """A loop that calls `load` after each `refresh`, and retries it while the store is unavailable."""

    def __init__(self, load: Callable[[], Awaitable[None]], timings: Timings) -> None:
        self._timings = timings
        self._call = load
        self._stale = anyio.Event()
        self._loaded = anyio.Event()

    async def run(self) -> None:
        """Reload after each call to `refresh`. This method runs until it is cancelled."""
        while True:
            await self._stale.wait()
            # Replace the event before loading, so that a refresh during the load is not missed.
            self._stale = anyio.Event()
            try:
                with anyio.fail_after(self._timings.store_load_s):
                    await self._call()
            except (StoreError, TimeoutError):
                with anyio.move_on_after(self._timings.retry_s):
                    await self._stale.wait()
                self.refresh()
                continue
            self._loaded.set()

    async def reload(self) -> None:
        """Reload from the store and wait for its reply. The caller must apply a timeout."""
        self._loaded = anyio.Event()
        self.refresh()
        await self._loaded.wait()

    def refresh(self) -> None:
        """Schedule a reload without waiting for it."""
        self._stale.set()


class Cancellations(Loader):
    """The set of cancelled tasks. Each update calls `changed`, so that the executor can interrupt those tasks."""

    def __init__(self, store: Store, changed: Callable[[], None], timings: Timings) -> None:
        super().__init__(self._load, timings)
        self._store = store
        self._changed = changed
        self._recorded: dict[str, int] = {}
        self._notified: dict[str, int] = {}
        self._load_s = 0.0
        self._loss: DataLoss | None = None
        """The last data loss after which the cancellations were written back."""

    def __len__(self) -> int:
        return len(self._recorded) + len(self._notified)

    def __contains__(self, task: TaskMessage) -> bool:
        return task.generation <= max(self._recorded.get(task.id, -1), self._notified.get(task.id, -1))

    def should_stop(self, task: TaskMessage) -> bool:
        """Return whether a task or its flow has been cancelled."""
        return bool(self._recorded or self._notified) and (task in self or self.has_flow_of(task))

    def has_flow_of(self, task: TaskMessage) -> bool:
        """Return whether a task is a step of a cancelled flow. Replayed steps do not count as part of their flow."""
        flow_id = flow_of(task) if FLOW in task.id and not is_replay(task) else None
        return flow_id is not None and self.has_flow(flow_id)

    def has_flow(self, flow_id: str) -> bool:
        """Return whether a flow has been cancelled."""
        return flow_id in self._recorded or flow_id in self._notified

    async def poll(self) -> None:
        """Reload periodically until cancelled."""
        while True:
            await anyio.sleep(max(self._timings.cancel_poll_s, self._load_s * POLL_BACKOFF))
            await self.reload()

    async def _load(self) -> None:
        began = loop_time()
        recorded = await self._store.cancelled()
        self._load_s = loop_time() - began
        # Keep the cancellations that are missing from the store until a check confirms that no data was lost.
        had_any, self._recorded = bool(self), self._recorded | recorded
        self._changed()
        if not had_any:
            self._loss = self._store.loss.latest
        elif not await self._write_back():
            self._recorded = recorded

    async def _write_back(self) -> bool:
        """Write all cancellations to the store if it has lost data since the last call. Return whether it had."""
        if (loss := await self._store.loss.check()) == self._loss:
            return False
        await self._store.restore_cancelled(self._notified | self._recorded)
        self._loss = loss
        return True

    async def close(self) -> None:
        """Check for data loss one last time, because no other worker may remember these cancellations."""
        if self:
            with (
                anyio.move_on_after(self._store.round_trip.extend(self._timings.store_timeout_s)),
                suppress(StoreError),
            ):
                await self._write_back()

    def add(self, task_id: str) -> None:
        """Record a cancellation that was received as a command.

        The command does not specify the task's generation, so the first generation is assumed until `look_up` finishes.
        This method cannot wait for the store, because the task may be the very next delivery.
        """
        self._notified.setdefault(task_id, 0)
        while len(self._notified) > MAX_NOTIFIED:
            del self._notified[next(iter(self._notified))]

    async def look_up(self, task_id: str) -> None:
        """Look up which generation of a task was cancelled. A later replay has a newer generation, and must run."""
        try:
            with anyio.fail_after(self._store.round_trip.extend(self._timings.store_timeout_s)):
                result = await self._store.result(task_id)
        except (StoreError, WireError, TimeoutError):
            return
        if result is not None and result.state == "cancelled" and result.generation > self._notified.get(task_id, -1):
            self._notified[task_id] = result.generation
            self._changed()
