"""Send the items of one run of a generator task to the store.

The writer keeps all the items of its run, which `MAX_STREAM_BYTES` bounds. The task therefore never waits for the
store until it finishes, and items that the store has lost can be sent again.

Two runs of a task can overlap, for example after a worker has lost its connection. The one that started later owns the
stream, and the other stops writing. As with results, the first run to succeed wins: it reclaims the stream if needed.
"""

import asyncio
import threading
from contextlib import suppress
from typing import Final

import anyio

from fogactors.errors import StoreError, TaskCancelled, TaskResultError
from fogactors.features.streams.store import BATCH_BYTES, BATCH_ITEMS, STREAM_SHARE, Completion, Rejection, StreamStore
from fogactors.util.entropy import jittered, random_hex
from fogactors.wire.messages import TaskMessage

MAX_STREAM_BYTES: Final = 8 << 20
ITEM_BYTES: Final = 64
"""The approximate memory that Redis needs for an item, in addition to its JSON."""
RETRY_S: Final = 0.25


class StreamWriter:
    """The `ItemSink` of one run.

    Attributes:
        rejection: The reason why the store no longer accepts this run's items, if any.
        error: The error of the latest request, if it failed.
    """

    def __init__(self, store: StreamStore, task: TaskMessage, result_ttl_s: float) -> None:
        self._store = store
        self._task = task
        self._result_ttl_s = result_ttl_s
        self._run = random_hex(6)
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._items: list[bytes] = []
        self._size = 0
        self._stored = 0
        self._changed = asyncio.Event()
        self._is_closed = False
        self._completion: Completion | None = None
        self.rejection: Rejection | None = None
        self.error: StoreError | None = None

    async def claim(self) -> None:
        """Replace the stream of any earlier run with an empty one. Raises `StoreError`."""
        await self._append(may_claim=True)

    def add(self, item: bytes) -> None:
        """Queue an item. Any thread may call this method."""
        if self._is_closed:  # This stops a generator in a thread, which cannot be interrupted otherwise.
            raise TaskCancelled(f"the attempt of task {self._task.id} has finished")
        size = self._size + len(item) + ITEM_BYTES
        if size > MAX_STREAM_BYTES or self.rejection == "too large":
            raise too_large()
        self._size = size
        self._items.append(item)
        if threading.get_ident() == self._thread:
            self._changed.set()
        else:
            self._loop.call_soon_threadsafe(self._changed.set)

    def close(self, completion: Completion | None = None) -> None:
        """Accept no further items, so that `run` returns when it has stored the others."""
        if not self._is_closed:
            self._is_closed = True
            self._completion = completion
            self._changed.set()

    async def run(self) -> None:
        """Store the items until the writer is closed and has none left, or until the store rejects them for good."""
        while self.rejection in (None, "superseded"):
            self._changed.clear()
            has_items = self._stored < len(self._items) and self.rejection is None
            if not has_items and self._completion is None:
                if self._is_closed:
                    return
                await self._changed.wait()
                continue

            with suppress(StoreError):
                if await self._append(may_claim=self._completion is not None):
                    return
            if self.error is not None:
                await anyio.sleep(jittered(RETRY_S))

    async def _append(self, *, may_claim: bool) -> bool:
        """Send the next batch. Return whether it has completed the stream."""
        start = self._stored
        batch = _limited(self._items[start : start + BATCH_ITEMS])
        completion = self._completion if start + len(batch) == len(self._items) else None
        try:
            reply = await self._store.append(
                self._task,
                self._run,
                start,
                batch,
                size=self._size,
                may_claim=may_claim,
                completion=completion,
                result_ttl_s=self._result_ttl_s,
            )
        except StoreError as error:
            self.error = error
            raise
        self.error = None
        if not isinstance(reply, int):
            self.rejection = reply
            return False

        self.rejection = None
        self._stored = min(reply, len(self._items))
        if reply < start and may_claim:  # Two finished runs must not keep replacing each other's first batch.
            await anyio.sleep(jittered(RETRY_S))
        return completion is not None and reply >= start


def too_large() -> TaskResultError:
    return TaskResultError(
        f"the task's stream exceeds {MAX_STREAM_BYTES >> 20} MiB or {STREAM_SHARE:.0%} of the store's memory, counting "
        f"{ITEM_BYTES} extra bytes per item; yield fewer or smaller items, or split the task"
    )


def _limited(items: list[bytes]) -> list[bytes]:
    """Return the first items, up to the one that reaches `BATCH_BYTES`."""
    size = 0
    for count, item in enumerate(items, 1):
        size += len(item)
        if size >= BATCH_BYTES:
            return items[:count]
    return items
