"""Shared helpers for the messaging tests."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import anyio
import anyio.from_thread

DEADLINE_S = 15.0
"""The timeout for an expected event, in seconds. A passing test never reaches it."""


class Got:
    """A collector that a test can wait on."""

    def __init__(self) -> None:
        self.all: list[Any] = []
        self._came = anyio.Event()

    def add(self, item: Any) -> None:
        self.all.append(item)
        self._came.set()

    async def hear(self, item: Any) -> None:
        """Add an item. Use this method as an async handler."""
        self.add(item)

    def add_from_thread(self, item: Any) -> None:
        anyio.from_thread.run_sync(self.add, item)

    async def wait(self, count: int) -> list[Any]:
        """Wait for at least `count` items and return all items."""
        with anyio.move_on_after(DEADLINE_S):
            while len(self.all) < count:
                self._came = anyio.Event()
                await self._came.wait()
            return self.all
        raise AssertionError(f"{len(self.all)} instead of {count} within {DEADLINE_S:g} s: {self.all}")


def word() -> str:
    """Return a unique event type prefix, so that tests can share a broker without interfering."""
    return f"t{uuid4().hex[:8]}"
