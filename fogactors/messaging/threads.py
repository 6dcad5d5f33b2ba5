"""The threads of a handler that is a plain function: a limited number, also of those that nobody waits for.

Python cannot end a thread. One that exceeds its time runs on and keeps its place: otherwise the next call would meet it
in the handler, and threads that hang would become ever more.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import anyio

from fogactors.tasks.threads import ThreadCall, ThreadScope


class Threads:
    """The threads of one handler. They outlive its actor, whose restart ends no thread.

    Args:
        most: how many may run at the same time.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._loop: asyncio.AbstractEventLoop | None = None
        self.places: anyio.CapacityLimiter
        self.abandoned: dict[str, anyio.Event]

    async def wait_place(self, key: str = "") -> Place:
        """Wait for a free place. Whoever gets it must `run` something in it.

        Args:
            key: what the call is for. While an abandoned thread still works on the same, no other call begins.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._loop:  # the earlier loop has ended, and its threads cannot report their end any more
            self._loop = loop
            self.places, self.abandoned = anyio.CapacityLimiter(self._most), {}
        while key and (ended := self.abandoned.get(key)) is not None:
            await ended.wait()
        place = Place(self, key)
        await self.places.acquire_on_behalf_of(place)
        return place


class Place:
    """The right to run one call in a thread."""

    __slots__ = ("_abandoned", "_key", "_places")

    def __init__(self, threads: Threads, key: str) -> None:
        self._places, self._abandoned, self._key = threads.places, threads.abandoned, key

    async def run(self, call: Callable[[], Any]) -> Any:
        """Run a call, and return or raise what it does. Cancelled, it leaves the place to the thread if that runs."""
        thread = ThreadCall(call)
        thread.scope = ThreadScope()
        try:
            # The separate task receives any cancellation as `Task.cancel`, which does not wait for the thread.
            await asyncio.create_task(thread.scope.run_sync(thread.run))
        except BaseException:
            if not thread.abandon(self._on_abandoned):
                self._places.release_on_behalf_of(self)
            raise
        self._places.release_on_behalf_of(self)
        return thread.result()

    def _on_abandoned(self) -> Callable[[], None]:
        ended = self._abandoned[self._key] = anyio.Event()

        def on_end() -> None:
            if self._abandoned.get(self._key) is ended:
                del self._abandoned[self._key]
            ended.set()
            self._places.release_on_behalf_of(self)

        return on_end
