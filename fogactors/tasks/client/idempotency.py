"""Idempotency keys, which ensure that repeated submissions with the same key create only one task.

The submitter claims the key, publishes the task and then confirms the claim. A crash between these steps leaves an
unconfirmed claim, and the task may or may not have been published. The next submission with that key therefore
publishes the task again under the claimed ID. The task may then run twice, but only one result is recorded.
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
"""The default number of seconds for which a key is remembered (one day)."""
KEY_LIMIT: Final = 200
"""The maximum length of a key, in characters."""
POLL_S: Final = 0.05


class IdempotencyKeys:
    """A helper that enforces idempotency keys for one submitter.

    Args:
        store: The store that holds the claims.
        publish: A function that publishes a task.
        ttl_s: How long a key is remembered, in seconds.
        scope: The namespace of the keys. Submitters with different scopes do not share keys.
        timings: Internal timeouts and intervals.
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
        """Publish a task unless its idempotency key is already in use. Return the ID of the task that holds the key.

        Keys are scoped by task name, so `charge` and `ship` can both use `order-7`.

        Raises:
            TaskDefinitionError: The key is invalid.
            StoreError: The store request failed. Nothing was published.
            BusError: The task could not be published.
        """
        if not isinstance(key, str) or not 0 < len(key) <= KEY_LIMIT:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(
                f"task {task.name}: idempotency_key must be a string of 1 to {KEY_LIMIT} characters, not {key!r:.60}"
            )
        # Task names and scopes cannot contain spaces, so joining them with spaces is unambiguous.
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
            task.hops += 1  # A nonzero hop count makes the executor check for an existing result first.
            await self._publish(task)
        await self._confirm(scoped, claim.task_id, ttl_s)
        return claim.task_id

    async def _confirm(self, scoped: str, task_id: str, ttl_s: float) -> None:
        try:
            await self._store.confirm(scoped, task_id, ttl_s=ttl_s)
        except StoreError:
            # Do not raise an error: the task is already published, and the caller would submit it again. The
            # confirmation is retried even if the store rejected it, because the missing permission may be granted
            # later.
            self._unconfirmed[scoped] = task_id, ttl_s
            self._has_unconfirmed.set()

    async def _is_finished(self, task_id: str) -> bool:
        """Return whether a task has finished, which proves that it was published even if its submitter crashed."""
        try:
            return await self._store.result(task_id) is not None or bool(await self._store.expired([task_id]))
        except WireError:  # The result exists, but was written by a newer version and cannot be decoded.
            return True

    async def retry_confirms(self) -> None:
        """Retry failed confirmations of idempotency keys in a loop, until this method is cancelled."""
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
