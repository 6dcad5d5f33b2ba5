"""Wait for the next items of a stream.

Each call is independent, so that a child process or a thread can make it. A reader that has received the latest item
leaves its watch behind. Its next call then waits for a notification first, instead of reading an unchanged stream.
"""

import asyncio
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

import anyio

from fogactors.errors import InvalidCursor, StoreUnavailable, StreamLost, UsageError
from fogactors.features.streams.store import StoredItems, StreamStore
from fogactors.store import Store
from fogactors.store.results import holder_of
from fogactors.tasks.client.reader import ResultReader
from fogactors.tasks.client.waiters import Waiter
from fogactors.tasks.define.stream import StreamPage
from fogactors.tasks.slot import waiting
from fogactors.util.clock import loop_time
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import TaskResult

LINGER_S: Final = 1.0
"""How long a watch is kept for its reader's next call, in seconds."""
MIN_READ_S: Final = 5.0
"""The time in seconds that a read may take beyond the caller's timeout."""


class _Position(NamedTuple):
    task_id: str
    run: str
    number: int


class _Watch(NamedTuple):
    waiter: Waiter
    stack: ExitStack
    timer: asyncio.TimerHandle


class StreamReader:
    """A client that reads streams. It shares the subscriptions of a `ResultReader`."""

    def __init__(self, store: Store, results: ResultReader) -> None:
        self._streams = StreamStore(store)
        self._results = results
        self._watches: dict[_Position, _Watch] = {}

    async def read(self, task_id: str, run: str, number: int, timeout_s: float) -> StreamPage:
        """Wait up to `timeout_s` seconds for items after a position, for a restart, or for the task's result.

        Raises:
            StreamLost: The task has succeeded, but its stream is missing or incomplete.
            InvalidCursor: The position is beyond the end of the stream.
            ResultExpired: The task has finished, but its result has expired.
        """
        if task_id.endswith(FLOW):
            raise UsageError(f"flow {task_id} has no stream; read that of one of the tasks that steps() lists")
        deadline = loop_time() + timeout_s
        page = await waiting(partial(self._wait, _Position(task_id, run, number), deadline))
        if holder := holder_of(page.result):  # The task is a duplicate of the one that holds its idempotency key.
            return await self.read(holder, run, number, max(0.0, deadline - loop_time()))
        return page

    async def _wait(self, position: _Position, deadline: float) -> StreamPage:
        watch = self._watches.pop(position, None)
        stack = ExitStack() if watch is None else watch.stack
        with anyio.move_on_after(deadline - loop_time() + MIN_READ_S), stack:
            if watch is None:
                waiter = stack.enter_context(self._results.watch(position.task_id))
            else:
                watch.timer.cancel()
                waiter = watch.waiter
                await self._results.wait_for_change(waiter, deadline)

            while True:
                try:
                    page, is_latest = await self._read(position)
                except StoreUnavailable as error:
                    page, is_latest = StreamPage(problem=f"the store is unavailable: {error}"), False
                if is_latest:
                    after = _Position(position.task_id, page.run, page.start + len(page.items))
                    self._keep(after, waiter, stack.pop_all())
                if page.run or page.result is not None or loop_time() >= deadline:
                    return page
                await self._results.wait_for_change(waiter, deadline)
        return StreamPage(problem="the store did not reply")

    async def _read(self, position: _Position) -> tuple[StreamPage, bool]:
        """Return the next page, and whether it has items after which only a notification can announce more."""
        stored = await self._streams.read(*position)
        result = None
        if not _has_news(stored, position) and (stored.has_result or stored.state or not stored.run):
            result = await self._results.peek(position.task_id)
            if result is not None:  # Only a read that follows the result is certain to include the last items.
                stored = await self._streams.read(*position)

        start = position.number if stored.run == position.run else 0
        if _has_news(stored, position):
            is_latest = start + len(stored.items) == stored.total and not stored.has_result
            return StreamPage(stored.run, start, stored.items), is_latest
        if start < stored.total:
            raise StreamLost(f"item {start + 1} of the stream of {position.task_id} is missing from the store")
        if result is None or result.generation < stored.generation:  # The result may precede a replay.
            return StreamPage(is_missing=bool(position.run) and not stored.run), False
        _check_end(stored, position, result)
        return StreamPage(result=result), False

    def _keep(self, position: _Position, waiter: Waiter, stack: ExitStack) -> None:
        if position in self._watches:
            stack.close()
            return
        timer = asyncio.get_running_loop().call_later(LINGER_S, lambda: self._watches.pop(position).stack.close())
        self._watches[position] = _Watch(waiter, stack, timer)


def _has_news(stored: StoredItems, position: _Position) -> bool:
    """Return whether the stream has further items, or has restarted since the reader's last item."""
    return bool(stored.items) or (bool(stored.run and position.run) and stored.run != position.run)


def _check_end(stored: StoredItems, position: _Position, result: TaskResult) -> None:
    """Raise an error if the task has succeeded, but the reader has not received exactly its items."""
    if result.state != "succeeded" or holder_of(result):
        return
    if stored.state not in ("succeeded", "skipped"):
        raise StreamLost(
            f"{position.task_id} has succeeded, but this store does not have its complete stream; either the stream "
            "was evicted or lost, or the task is not a generator, or it ran at an edge site"
        )
    if position.number > stored.total:
        raise InvalidCursor(f"the cursor is beyond the {stored.total} items of the stream of {position.task_id}")
