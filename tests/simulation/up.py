"""The simulated machine that runs `fogactors up`, with its disk and its clock."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import anyio

from fogactors.embedded.journal import NAME, Journal
from fogactors.embedded.journal.files import open_database
from fogactors.runtime.config.settings import load
from fogactors.runtime.embedded import embedded_servers
from tests.simulation.world import Process

if TYPE_CHECKING:
    from tests.simulation.system import System

UP = "up"
COMMIT_S = 0.003
"""The time until a write is on disk. If the process is killed before then, the write is lost."""


class _Journal(Journal):
    """A journal that commits on the event loop, because the simulation has no threads.

    Attributes:
        saved_at: The event loop time of the last synced save of the timeline.
    """

    saved_at = _saving_at = 0.0

    def save_time(self) -> None:
        super().save_time()
        self._saving_at = asyncio.get_running_loop().time()

    def hand_over(self, request: Any) -> None:
        super().hand_over(request)
        asyncio.get_running_loop().call_later(COMMIT_S, self._commit_and_record, self._saving_at)

    def _commit_and_record(self, saved_at: float) -> None:
        self.process(0)
        if self._redo.synced == self._redo.size:
            self.saved_at = saved_at

    def lose_power(self) -> None:
        with suppress(FileNotFoundError):
            os.truncate(self._redo.path, self._redo.synced)


def open_journal(directory: str) -> _Journal:
    connection = open_database(path := Path(directory, NAME))
    connection.execute("PRAGMA synchronous = OFF")
    journal = _Journal(connection, path, can_sync=False)
    journal.load()
    journal.save_time()
    return journal


class Up:
    """The machine, on which one process serves the broker and the store.

    Attributes:
        error_s: The error of the machine's wall clock.
        boots: The number of times that the machine has rebooted.
    """

    process: Process
    _journal: _Journal

    def __init__(self, system: System, serve: Callable[..., None]) -> None:
        self.directory = TemporaryDirectory(prefix="fogactors-simulation-")
        self.error_s, self.boots = 0.0, 0
        self._system, self._serve = system, serve

    def start(self) -> None:
        self.process, self.started_at = self._system.spawn(UP), self._system.world.elapsed_s
        self.process.skew_s, self.process.boot = self.error_s, self.boots
        self.process.start(self._main())

    def unsaved_s(self) -> float:
        """Return the seconds since the timeline was last saved, which count as downtime after a power failure."""
        return asyncio.get_running_loop().time() - self._journal.saved_at

    def reboot(self) -> None:
        """Discard the commits that were not synced. Call this after the process has been killed."""
        self._journal.lose_power()
        self.boots += 1

    def set_clock(self, error_s: float) -> None:
        self.error_s = self.process.skew_s = error_s

    async def _main(self) -> None:
        try:
            journal = self._journal = open_journal(self.directory.name)
            async with embedded_servers(load(None, {}, default_ok=True), journal) as (broker, keyspace):
                self._serve(self.process, broker=broker, keyspace=keyspace)
                await anyio.sleep_forever()
        except Exception as error:
            self._system.report(error)
