"""Idempotency keys, which ensure that repeated submissions with the same key create only one task.

The submitter claims the key, publishes the task and then confirms the claim. A crash between these steps leaves an
unconfirmed claim, and the task may or may not have been published. The next submission with that key therefore
publishes the task again under the claimed ID. The task may then run twice, but only one result is recorded.

The key of a unique task goes through the same steps, but the task can also release it (see `fogactors.store.unique`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import anyio

from fogactors.errors import StoreError, TaskDefinitionError, WireError
from fogactors.messages import TaskMessage
from fogactors.store import Claim, Store
from fogactors.tasks.unique import deadline_of, lock_s, scoped_key, window_s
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
        self._unconfirmed: dict[tuple[str, str], Callable[[], Awaitable[None]]] = {}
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
        scoped, ttl_s = scoped_key(self._scope, task), task.unique_s or self._ttl_s
        if task.unique_until is None:
            claim = await self._claim(partial(self._store.claim, scoped, task.id, ttl_s=ttl_s), task.id)
        else:
            task.unique_s = ttl_s  # Executors renew the key, and their settings may differ.
            claim = await self._claim(partial(self._claim_unique, scoped, task), task.id)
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
        confirm = partial(self._confirm, scoped, claim.task_id, task, ttl_s)
        try:
            await confirm()
        except StoreError:
            # Do not raise an error: the task is already published, and the caller would submit it again. The
            # confirmation is retried even if the store rejected it, because the missing permission may be granted
            # later.
            self._unconfirmed[scoped, claim.task_id] = confirm
            self._has_unconfirmed.set()
        return claim.task_id

    async def _confirm(self, scoped: str, holder: str, task: TaskMessage, ttl_s: float) -> None:
        if task.unique_until is None:
            await self._store.confirm(scoped, holder, ttl_s=ttl_s)
        else:
            await self._store.unique.confirm(scoped, holder, lock_s(task, task.wait_s or 0.0), deadline_of(task))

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
            for claim, confirm in list(self._unconfirmed.items()):
                try:
                    await confirm()
                except StoreError:
                    break
                del self._unconfirmed[claim]
            if not self._unconfirmed:
                self._has_unconfirmed = anyio.Event()
            await anyio.sleep(self._timings.retry_s)

    async def _claim(self, request: Callable[[], Awaitable[Claim]], task_id: str) -> Claim:
        """Claim a key, and give another submitter that has just claimed it some time to confirm its claim."""
        deadline = anyio.current_time() + self._timings.claim_wait_s
        while True:
            claim = await request()
            if claim.confirmed or claim.task_id == task_id or anyio.current_time() >= deadline:
                return claim
            await anyio.sleep(POLL_S)

    async def _claim_unique(self, scoped: str, task: TaskMessage) -> Claim:
        times = lock_s(task, task.wait_s or 0.0), window_s(task, task.created)
        request = partial(self._store.unique.claim, scoped, task.id, *times)
        if (claim := await request()).task_id == task.id:
            return claim
        # Deadlines use the store's clock, so skip the deadline check if this client does not share that clock.
        return await request(holder=claim.task_id, now=task.created.timestamp() if self._store.clock.is_shared else 0.0)
