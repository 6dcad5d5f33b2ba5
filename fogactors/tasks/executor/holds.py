"""Hold the results that a running task has not read yet, so that they do not expire. See `fogactors.store.holds`.

A task that has an unread handle may read its result much later, for example after it has waited for other tasks. Most
handles are read or dropped quickly, so a result is held only once the handle has existed for a while.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from fogactors.errors import StoreError
from fogactors.store import Store
from fogactors.store.budget import MIN_RETENTION_S
from fogactors.tasks.client.handle import unread_ttl_s
from fogactors.tasks.events import ResultsNotHeld
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.held import HeldTask

HOLD_AFTER: Final = 0.25
"""The age at which a handle's result is held, as a fraction of the shortest time for which the result is kept."""


class ResultHolds:
    """The part of an executor that holds results for its running tasks."""

    def __init__(self, store: Store, config: ExecutorConfig, emit: Callable[[object], None]) -> None:
        self._holds = store.holds
        self._config = config
        self._emit = emit

    def due(self, held: HeldTask, now: float) -> list[str]:
        """Remove and return the IDs of a task's handles whose results must now be held."""
        task_ids: list[str] = []
        if (handles := held.handles) is None or held.finished is not None:
            return task_ids
        for _ in range(len(handles)):  # The task's threads may add handles meanwhile.
            created, reference = handles.popleft()
            handle = reference()
            if handle is None or (ttl_s := unread_ttl_s(handle, self._config.result_ttl_s)) is None:
                continue
            if now - created >= HOLD_AFTER * min(ttl_s, MIN_RETENTION_S):
                task_ids.append(handle.id)
            else:
                handles.append((created, reference))
        return task_ids

    async def hold(self, held: HeldTask, task_ids: list[str]) -> None:
        """Hold results until the attempt finishes."""
        held.has_holds = True
        try:
            await self._holds.hold(_holder(held), task_ids, held.limit_s)
        except StoreError as error:
            fields = held.event_fields(self._config.worker, self._config.now())
            self._emit(ResultsNotHeld(**fields, count=len(task_ids), error=str(error)))

    async def release(self, held: HeldTask) -> None:
        with suppress(StoreError):  # The holds also expire with the attempt's time limit.
            await self._holds.release(_holder(held), self._config.result_ttl_s)


def _holder(held: HeldTask) -> str:
    return f"{held.task.id} {held.task.attempt}"
