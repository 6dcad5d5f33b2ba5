"""The hooks that let a feature extend task submission and tracking. See `fogactors.features.client`."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime

from msgspec import Struct

from fogactors.logs.events import log_event
from fogactors.store import Store
from fogactors.tasks.client.idempotency import IdempotencyKeys
from fogactors.wire.messages import TaskResult
lazy from fogactors.wire.operations import TaskStatus


@dataclass(eq=False)
class ResultHooks:
    """The hooks that a feature adds to a client that reads or records results. By default, every hook does nothing.

    The hooks are called for every task, and raise `StoreError` if a store request fails.

    Attributes:
        worker: The client's name in log events.
    """

    store: Store
    now: Callable[[], datetime]
    result_ttl_s: float
    worker: str = "submitter"
    emit: Callable[[object], None] = log_event

    async def read(self, task_id: str, stored: TaskResult | None) -> TaskResult | None:
        """Return the result to report for a task, given its stored result."""
        return stored

    async def status(self, task_id: str) -> TaskStatus | None:
        """Return the status of unfinished work that no executor reports."""

    async def complete(self, status: TaskStatus) -> TaskStatus:
        """Return a status with the details that the feature has about its task."""
        return status

    async def generation(self, task_id: str) -> int:
        """Return the latest generation in which the feature has restarted a task, or 0 if it has not."""
        return 0

    async def cancelling(self, task_id: str) -> float | None:
        """Return the `result_ttl` of a task if it is known, or raise an error if the task cannot be cancelled."""

    async def children(self, task_id: str) -> list[str]:
        """Return the IDs of the unfinished tasks and flows that must be cancelled with a task."""
        return []

    async def recorded(self, result: TaskResult) -> None:
        """Handle a result that was recorded after its executor had settled the task."""


class ClientHooks(Struct, frozen=True):
    """The classes that features add to submitters and trackers.

    Attributes:
        results: The hooks for results, in the order in which they are called.
        keys: The class that claims idempotency keys.
    """

    results: tuple[type[ResultHooks], ...] = ()
    keys: type[IdempotencyKeys] = IdempotencyKeys
