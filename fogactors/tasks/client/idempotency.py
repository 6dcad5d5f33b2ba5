"""Idempotency keys, which ensure that repeated submissions with the same key create only one task.

The submitter claims the key, publishes the task and then confirms the claim. A crash between these steps leaves an
unconfirmed claim, and the task may or may not have been published. The next submission with that key therefore
publishes the task again under the claimed ID. The task may then run twice, but only one result is recorded.

The key of a unique task goes through the same steps, but the task can also release it (see `fogactors.store.unique`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import starmap
from typing import Final, TypeVar

import anyio
from msgspec.structs import replace

from fogactors.clock import loop_time
from fogactors.errors import StoreError, TaskDefinitionError, WireError
from fogactors.store import Claim, Store
from fogactors.store.idempotency import KeyRequest
from fogactors.tasks.unique import deadline_of, lock_s, scoped_key, window_s
from fogactors.timings import Timings
from fogactors.wire.messages import TaskMessage

IDEMPOTENCY_TTL_S: Final = 86_400.0
"""The default number of seconds for which a key is remembered (one day)."""
KEY_LIMIT: Final = 200
"""The maximum length of a key, in characters."""
POLL_S: Final = 0.05
CONCURRENT_REQUESTS: Final = 8

T = TypeVar("T")


class IdempotencyKeys:
    """A helper that enforces idempotency keys for one submitter.

    Args:
        store: The store that holds the claims.
        ttl_s: How long a key is remembered, in seconds.
        scope: The namespace of the keys. Submitters with different scopes do not share keys.
        timings: Internal timeouts and intervals.
    """

    def __init__(self, store: Store, ttl_s: float, scope: str, timings: Timings) -> None:
        self._timings = timings
        self._store = store
        self._ttl_s = ttl_s
        self._scope = scope
        self._unconfirmed: dict[tuple[str, str], Callable[[], Awaitable[None]]] = {}
        self._has_unconfirmed = anyio.Event()

    async def publish(self, task: TaskMessage, publish: Callable[[TaskMessage], Awaitable[None]]) -> str:
        """Publish a task unless its idempotency key is already in use. Return the ID of the task that holds the key.

        Keys are scoped by task name, so `charge` and `ship` can both use `order-7`.

        Raises:
            TaskDefinitionError: The key is invalid.
            StoreError: The store request failed. Nothing was published.
            BusError: The task could not be published.
        """
        check_key(task)
        [claim] = await self.claim_many([task])
        if claim.confirmed:
            return claim.task_id
        if claim.task_id == task.id:
            await publish(task)
        elif not await self._is_finished(claim.task_id):
            if task.correlation_id == task.id:
                task.correlation_id = claim.task_id
            task.id = claim.task_id
            task.hops += 1  # A nonzero hop count makes the executor check for an existing result first.
            await publish(task)
        confirm = partial(self.confirm_many, [replace(task, id=claim.task_id)])
        try:
            await confirm()
        except StoreError:
            # Do not raise an error: the task is already published, and the caller would submit it again. The
            # confirmation is retried even if the store rejected it, because the missing permission may be granted
            # later.
            self._unconfirmed[scoped_key(self._scope, task), claim.task_id] = confirm
            self._has_unconfirmed.set()
        return claim.task_id

    async def claim_many(self, tasks: Sequence[TaskMessage]) -> list[Claim]:
        """Claim the keys of several tasks, and return the claim that applies to each. Raises `StoreError`.

        If another submitter has just claimed one of the keys, it is given some time to confirm its claim.
        """
        keys, own = [scoped_key(self._scope, task) for task in tasks], {task.id for task in tasks}
        pending = dict(zip(reversed(keys), reversed(tasks), strict=True))  # The first task with each key claims it.
        claims, deadline = dict[str, Claim](), loop_time() + self._timings.claim_wait_s
        while True:
            if requests := self._requests(pending.values()):
                claims.update(zip((key for key, _, _ in requests), await self._store.claim_many(requests), strict=True))
            claims |= await self._for_unique(self._claim_unique, pending.values())
            pending = {
                key: it for key, it in pending.items() if not (claims[key].confirmed or claims[key].task_id in own)
            }
            if not pending or loop_time() >= deadline:
                return [claims[key] for key in keys]
            await anyio.sleep(POLL_S)

    async def confirm_many(self, tasks: Sequence[TaskMessage]) -> None:
        """Confirm the claims of tasks that have been published. Raises `StoreError`."""
        if requests := self._requests(tasks):
            await self._store.confirm_many(requests)
        await self._for_unique(self._confirm_unique, tasks)

    def _requests(self, tasks: Iterable[TaskMessage]) -> list[KeyRequest]:
        """Return the store requests for the tasks that have an explicit key."""
        explicit = (task for task in tasks if task.unique_until is None)
        return [(scoped_key(self._scope, task), task.id, task.unique_s or self._ttl_s) for task in explicit]

    async def _for_unique(
        self, request: Callable[[str, TaskMessage], Awaitable[T]], tasks: Iterable[TaskMessage]
    ) -> dict[str, T]:
        """Send a store request for each unique task, and return the replies by key."""
        unique = [(scoped_key(self._scope, task), task) for task in tasks if task.unique_until is not None]
        replies: dict[str, T] = {}
        for start in range(0, len(unique), CONCURRENT_REQUESTS):
            batch = unique[start : start + CONCURRENT_REQUESTS]
            results = await asyncio.gather(*starmap(request, batch), return_exceptions=True)
            for (key, _), result in zip(batch, results, strict=True):
                if isinstance(result, BaseException):
                    raise result
                replies[key] = result
        return replies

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

    async def _claim_unique(self, scoped: str, task: TaskMessage) -> Claim:
        task.unique_s = task.unique_s or self._ttl_s  # Executors renew the key, and their settings may differ.
        times = lock_s(task, task.wait_s or 0.0), window_s(task, task.created)
        request = partial(self._store.unique.claim, scoped, task.id, *times)
        if (claim := await request()).task_id == task.id:
            return claim
        # Deadlines use the store's clock, so skip the deadline check if this client does not share that clock.
        now = task.created.timestamp() - (task.clock_offset or 0.0) if self._store.clock.is_shared else 0.0
        return await request(holder=claim.task_id, now=now)

    async def _confirm_unique(self, scoped: str, task: TaskMessage) -> None:
        await self._store.unique.confirm(scoped, task.id, lock_s(task, task.wait_s or 0.0), deadline_of(task))


def check_key(task: TaskMessage) -> None:
    """Raise `TaskDefinitionError` if a task's idempotency key is invalid."""
    key = task.idempotency_key
    if not isinstance(key, str) or not 0 < len(key) <= KEY_LIMIT:
        raise TaskDefinitionError(
            f"task {task.name}: idempotency_key must be a string of 1 to {KEY_LIMIT} characters, not {key!r:.60}"
        )
