"""Read the results of many tasks with few requests to the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from math import inf
from typing import Any, Final, TypeVar, cast

import anyio

from fogactors.errors import ResultTimeout, UsageError
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.client.prefetch import BATCH, ReadMany, prefetch
from fogactors.util.clock import loop_time
from fogactors.util.durations import Duration, to_seconds

R = TypeVar("R")

CANCEL_S: Final = 2.0
"""The timeout in seconds for cancelling the remaining waits when the caller stops iterating."""


def to_handles(given: Iterable[object], from_id: Callable[[str], Handle[Any]]) -> list[Handle[Any]]:
    """Convert handles, blocking handles and task IDs to handles. Raises `UsageError` for anything else."""
    if isinstance(given, str):
        raise UsageError("expected a list of handles, not a single handle; for one task, call its `result` method")
    handles = list[Handle[Any]]()
    for each in given:
        if not isinstance(each, str):
            raise UsageError(f"expected the handle that `submit` returns, not {each!r:.60}")
        inner: Any = getattr(each, "_handle", each)
        handles.append(cast("Handle[Any]", inner) if isinstance(inner, Handle) else from_id(each))
    return handles


async def results(read: ReadMany, handles: Sequence[Handle[R]], timeout: Duration) -> list[R]:
    """Return the values of the tasks in order. See `Service.results`."""
    deadline = loop_time() + (timeout_s := _seconds(timeout))
    values = list[R]()
    for at, handle in enumerate(handles):
        if handle.prefetched is None:
            await prefetch(read, handles[at : at + BATCH])
        try:
            values.append(await handle.result(round(max(0.0, deadline - loop_time()), 3)))
        except ResultTimeout as error:
            raise type(error)(f"task {at + 1} of {len(handles)} has no result after {timeout_s:g} s: {error}") from None
    return values


async def completed(read: ReadMany, handles: Sequence[Handle[R]], timeout: Duration) -> AsyncGenerator[list[int]]:
    """Yield the positions of the handles whose tasks have finished, in batches. See `Service.as_completed`."""
    deadline = loop_time() + (timeout_s := _seconds(timeout))
    for start in range(0, len(handles), BATCH):
        await prefetch(read, handles[start : start + BATCH])
    unfinished = [at for at, each in enumerate(handles) if each.prefetched is None]

    async def wait(at: int) -> int:
        await handles[at].outcome(max(0.0, deadline - loop_time()))
        return at

    # A task group cannot span a `yield`. The waits have a deadline, and are cancelled when the generator is closed.
    done = asyncio.Queue[asyncio.Task[int]]()
    waits = [asyncio.create_task(wait(at)) for at in unfinished]
    for each in waits:
        each.add_done_callback(done.put_nowait)
    try:
        # The waits have already started, so that a slow consumer does not make a finished task miss the deadline.
        yield [at for at, each in enumerate(handles) if each.prefetched is not None]
        for count in range(len(waits), 0, -1):
            if type(error := (first := await done.get()).exception()) is ResultTimeout:
                text = f"{count} of {len(handles)} tasks did not finish within {timeout_s:g} s"
                raise ResultTimeout(text) from error
            yield [first.result()]
    finally:
        for each in waits:
            each.cancel()
        with anyio.move_on_after(CANCEL_S, shield=True):
            await asyncio.gather(*waits, return_exceptions=True)


def _seconds(timeout: Duration | None) -> float:
    return inf if timeout is None else to_seconds(timeout)
