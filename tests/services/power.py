"""A disk that simulates a power failure by discarding unsynced writes."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path
from subprocess import PIPE, STDOUT

import anyio

from tests.services.errors import ServiceFailed, ServiceUnavailable
from tests.services.redis_server import RedisServer

_SIZE = 64 * 2**20
_STEP_S = 30


class MortalDisk:
    """A directory on a loop-mounted filesystem that can simulate a power failure. Requires root and mkfs.ext4."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._file = folder.with_name("disk")
        self._at_the_cut = folder.with_name("disk.cut")

    def make(self) -> None:
        """Create and mount an empty filesystem. Raise `ServiceUnavailable` if root or mkfs.ext4 is unavailable."""
        if os.geteuid() != 0 or shutil.which("mkfs.ext4") is None:
            raise ServiceUnavailable("a disk of its own needs root and mkfs.ext4")
        with self._file.open("wb") as file:
            file.truncate(_SIZE)
        _now("mkfs.ext4", "-q", "-F", self._file)
        _now("mount", "-o", "loop", self._file, self.folder)

    async def cut(self, pid: int, kill: Callable[[], Awaitable[object]]) -> None:
        """Simulate a power failure: kill the process and remount the disk without its unsynced writes."""
        os.kill(pid, signal.SIGSTOP)  # Stop the process from acknowledging further writes.
        # Unsynced writes are still in the page cache, so the copy does not include them.
        await anyio.to_thread.run_sync(shutil.copyfile, self._file, self._at_the_cut)
        await kill()
        await self.unmount()
        self._at_the_cut.rename(self._file)
        await _run("mount", "-o", "loop", self._file, self.folder)

    async def unmount(self) -> None:
        await _run("umount", self.folder)


class MortalRedis(RedisServer):
    """A Redis server whose home directory is on a `MortalDisk`."""

    async def power_cut(self) -> None:
        """Simulate a power failure. Call `start` to restart the server."""
        await self._disk.cut(self.pid, self.kill9)

    def write_configuration(self) -> None:
        self._disk = MortalDisk(self.home)
        self._disk.make()
        super().write_configuration()
        _now("sync", "--file-system", self.home)  # The configuration must survive the power failure.


async def _run(*command: str | Path) -> None:
    await anyio.to_thread.run_sync(_now, *command)


def _now(*command: str | Path) -> None:
    done = subprocess.run(command, stdout=PIPE, stderr=STDOUT, timeout=_STEP_S, check=False)
    if done.returncode != 0:
        raise ServiceFailed(
            f"{command[0]} ended with {done.returncode}: {done.stdout.decode(errors='replace').strip()}"
        )
