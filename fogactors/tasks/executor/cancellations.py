"""The cancelled tasks that one executor knows of.

A cancellation is stored and then sent to all executors as a command. They remember it, because the task may still be in
a queue or in a delay queue. An executor that connects later loads all cancellations from the store. So a delivery needs
no call to the store, and a task that was delivered in between is cancelled while it runs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from fogactors.errors import StoreError, WireError
from fogactors.messages import TaskMessage
from fogactors.store import Store
from fogactors.store.flows import FLOW
from fogactors.tasks.executor.flows import flow_of
from fogactors.timings import Timings

MAX_NOTIFIED: Final = 100_000
"""Cancellations to remember from commands. The store has all of them, and each new connection loads them again."""


class Loader:
    """A loop that calls `load` after each `refresh`, and retries it while the store is unavailable."""

    def __init__(self, load: Callable[[], Awaitable[None]], timings: Timings) -> None:
        self._timings = timings
        self._call = load
        self._stale = anyio.Event()
        self._loaded = anyio.Event()

    async def run(self) -> None:
        """Load until this is cancelled."""
        while True:
            await self._stale.wait()
            self._stale = anyio.Event()  # Replace it before the call, so that a refresh during the call is not missed.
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
        """Load again, and wait until the store has replied. The caller must apply a timeout."""
        self._loaded = anyio.Event()
        self.refresh()
        await self._loaded.wait()

    def refresh(self) -> None:
        """Load again soon."""
        self._stale.set()


class Cancellations(Loader):
    """The cancelled tasks, as a set. `changed` is called when there are new ones, which may be running."""

    def __init__(self, store: Store, changed: Callable[[], None], timings: Timings) -> None:
        super().__init__(self._load, timings)
        self._store = store
        self._changed = changed
        self._recorded: dict[str, int] = {}
        self._notified: dict[str, int] = {}

    def __contains__(self, task: TaskMessage) -> bool:
        return task.generation <= max(self._recorded.get(task.id, -1), self._notified.get(task.id, -1))

    def should_stop(self, task: TaskMessage) -> bool:
        """Return whether a task is cancelled, or its flow. The replay of a step runs without its flow."""
        if task in self:
            return True
        flow_id = flow_of(task) if FLOW in task.id and not task.generation else None
        return flow_id in self._recorded or flow_id in self._notified

    async def _load(self) -> None:
        self._recorded = await self._store.cancelled()
        self._changed()

    def add(self, task_id: str) -> None:
        """Add a task that a command has cancelled.

        The command does not name the generation of the task. Until `look_up` knows it, this is the first one. The task
        may be delivered with the very next message, so this cannot wait for the store.
        """
        self._notified.setdefault(task_id, 0)
        while len(self._notified) > MAX_NOTIFIED:
            del self._notified[next(iter(self._notified))]

    async def look_up(self, task_id: str) -> None:
        """Ask the store which generation of a task was cancelled. A later replay has a newer one and must run."""
        try:
            with anyio.fail_after(self._timings.store_timeout_s):
                result = await self._store.result(task_id)
        except (StoreError, WireError, TimeoutError):
            return
        if result is not None and result.state == "cancelled" and result.generation > self._notified.get(task_id, -1):
            self._notified[task_id] = result.generation
            self._changed()
