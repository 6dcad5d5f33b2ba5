"""Idempotency keys: one key makes one task. The steps are to claim the key, publish the task and confirm the claim.

A crash between the steps leaves an unconfirmed claim, and nobody knows whether the task was published. The next submit
with this key publishes it again with the id of the claim. The task may then run twice, but it has one result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from fogactors.errors import StoreError, TaskDefinitionError, WireError
from fogactors.messages import TaskMessage
from fogactors.store import Claim, Store
from fogactors.timings import Timings

IDEMPOTENCY_TTL_S: Final = 86_400.0
"""How long a key belongs to its task by default: a day."""
KEY_LIMIT: Final = 200
"""Characters of a key."""
POLL_S: Final = 0.05


class IdempotencyKeys:
    """The idempotency keys of one submitter.

    Args:
        store: the store that keeps the claims.
        publish: publishes a task.
        ttl_s: how long a key belongs to its task, in seconds.
        scope: separates the keys of submitters with different scopes.
        timings: internal timeouts and intervals.
    """

    def __init__(
        self,
        store: Store,
        publish: Callable[[TaskMessage], Awaitable[None]],
        ttl_s: float,
        scope: str,
        timings: Timings,
    ) -> None:
        self._timings = timings
        self._store = store
        self._publish = publish
        self._ttl_s = ttl_s
        self._scope = scope
        self._unconfirmed: dict[str, tuple[str, float]] = {}
        self._has_unconfirmed = anyio.Event()

    async def publish(self, task: TaskMessage, key: str) -> str:
        """Publish a task unless its key already has one. Return the id of the key's task.

        A key belongs to one task name: `charge` and `ship` may both use `order-7`.

        Raises:
            TaskDefinitionError: the key is invalid.
            StoreError: the store cannot be asked; nothing was published.
            BusError: the task could not be published.
        """
        if not isinstance(key, str) or not 0 < len(key) <= KEY_LIMIT:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(
                f"task {task.name}: idempotency_key must be text of 1 to {KEY_LIMIT} characters, not {key!r:.60}"
            )
        # Neither a name nor a scope contains a blank, so two different ones cannot give the same text.
        scoped = f"{self._scope} {task.name} {key}" if self._scope else f"{task.name} {key}"
        ttl_s = task.unique_s or self._ttl_s
        claim = await self._claim(scoped, task.id, ttl_s)
        if claim.confirmed:
            return claim.task_id
        if claim.task_id == task.id:
            await self._publish(task)
        elif not await self._is_finished(claim.task_id):
            if task.correlation_id == task.id:
                task.correlation_id = claim.task_id
            task.id = claim.task_id
            task.hops += 1  # so that the executor checks for a result before it runs the task
            await self._publish(task)
        await self._confirm(scoped, claim.task_id, ttl_s)
        return claim.task_id

    async def _confirm(self, scoped: str, task_id: str, ttl_s: float) -> None:
        try:
            await self._store.confirm(scoped, task_id, ttl_s=ttl_s)
        except StoreError:
            # Not raised: the task is published, and after an error the caller would submit it again. A refused confirm
            # is repeated too, because the missing permission may be granted later.
            self._unconfirmed[scoped] = task_id, ttl_s
            self._has_unconfirmed.set()

    async def _is_finished(self, task_id: str) -> bool:
        """Return whether a task has a result, and so was published before its submitter crashed."""
        try:
            return await self._store.result(task_id) is not None
        except WireError:  # there is a result, of a newer version
            return True

    async def retry_confirms(self) -> None:
        """Confirm claims again that the store did not take. Runs until cancelled."""
        while True:
            await self._has_unconfirmed.wait()
            for scoped, (task_id, ttl_s) in list(self._unconfirmed.items()):
                try:
                    await self._store.confirm(scoped, task_id, ttl_s=ttl_s)
                except StoreError:
                    break
                del self._unconfirmed[scoped]
            if not self._unconfirmed:
                self._has_unconfirmed = anyio.Event()
            await anyio.sleep(self._timings.retry_s)

    async def _claim(self, scoped: str, task_id: str, ttl_s: float) -> Claim:
        deadline = anyio.current_time() + self._timings.claim_wait_s
        while True:
            claim = await self._store.claim(scoped, task_id, ttl_s=ttl_s)
            if claim.confirmed or claim.task_id == task_id or anyio.current_time() >= deadline:
                return claim
            await anyio.sleep(POLL_S)
