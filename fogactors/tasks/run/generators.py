"""Run the function of a generator task to its end, and pass each item to its stream."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing, closing
from contextvars import ContextVar
from typing import Any, Final, Protocol

from fogactors.errors import TaskResultError
from fogactors.tasks.define.task import TaskDef


class ItemSink(Protocol):
    """The interface through which a running task adds items to its stream."""

    def add(self, item: bytes) -> None:
        """Add the JSON of an item, without waiting. Raises `TaskResultError` if the stream is too large."""
        ...


current_sink: Final[ContextVar[ItemSink]] = ContextVar("fogactors item sink")
"""The sink of the current task, if it is a generator."""


async def exhaust(
    definition: TaskDef[..., Any], call: Callable[[], AsyncGenerator[Any]], add: Callable[[bytes], object]
) -> None:
    """Run an async generator task."""
    async with aclosing(call()) as items:
        async for item in items:
            add(definition.encode_item(item))
            await asyncio.sleep(0)  # A generator that never awaits must not delay its items, or block the worker.


def exhaust_blocking(
    definition: TaskDef[..., Any], call: Callable[[], Generator[Any, None, object]], add: Callable[[bytes], object]
) -> None:
    """Run a synchronous generator task."""
    with closing(call()) as items:
        while True:
            try:
                item = next(items)
            except StopIteration as stop:
                if stop.value is not None:
                    raise TaskResultError("a generator task cannot return a value; yield it instead") from None
                return
            add(definition.encode_item(item))
