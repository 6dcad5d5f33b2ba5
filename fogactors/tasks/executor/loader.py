"""The loop that keeps an executor's copy of something in the store: the cancelled tasks, the paused queues."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from fogactors.errors import StoreError

LOAD_TIMEOUT_S: Final = 1.0
"""How long a starting executor waits for the store before it accepts tasks without it."""
LOAD_ALL_S: Final = 30.0
"""The deadline of one load. A hundred thousand cancellations take about a third of a second."""
LATER_S: Final = 1.0


class Loader:
    """A loop that calls `load` at its start and after each `refresh`, and repeats it while the store is unavailable."""

    def __init__(self, load: Callable[[], Awaitable[None]]) -> None:
        self._call = load
        self._stale = anyio.Event()
        self._loaded = anyio.Event()

    async def run(self) -> None:
        """Load until this is cancelled."""
        while True:
            self._stale = anyio.Event()  # before the call, so that a refresh during it is not missed
            try:
                with anyio.fail_after(LOAD_ALL_S):
                    await self._call()
            except (StoreError, TimeoutError):
                await anyio.sleep(LATER_S)
                continue
            self._loaded.set()
            await self._stale.wait()

    async def wait_loaded(self) -> None:
        """Wait until the store has answered, at most for `LOAD_TIMEOUT_S`."""
        if not self._loaded.is_set():
            with anyio.move_on_after(LOAD_TIMEOUT_S):
                await self._loaded.wait()

    def refresh(self) -> None:
        """Load again soon."""
        self._stale.set()
