"""The memory limit of worker processes, including everything that they start.

There are two measures. The sum of the resident sets is read 4 to 20 times a second. It takes microseconds, and it is
never too low, because it counts shared memory once for each process. Only if it exceeds the limit, the proportional set
size is read, which divides shared memory among the processes. That takes the kernel 10 ms for each GiB.

The kernel's own limit `RLIMIT_DATA` does not fit. It counts addresses instead of memory, applies to each process
separately, ignores shared mappings, and gives the task a different error each time. A control group would be the right
tool, but a container can seldom create one. A process that only fills memory gets 50 to 100 MiB beyond its limit before
it is killed.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import psutil

from fogactors.errors import MemoryLimitExceeded
from fogactors.timings import Timings

_FILL_MB_S: Final = 4096.0
"""How fast a process may fill memory, for the time of the next check. One thread can fill 1,300 MiB a second."""
_DIVIDE_SHARE: Final = 0.05
"""The largest share of the time for reading the proportional set size, while only that is below the limit."""

_LISTS_CHILDREN: Final = Path(f"/proc/self/task/{os.getpid()}/children").exists()
_MIB: Final = 1024 * 1024


class ProcessTree:
    """A process and its descendants, except daemons, which have left the process tree. Sizes are in MiB."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._members: dict[int, psutil.Process] = {}

    def __len__(self) -> int:
        return len(self._members)

    def search(self) -> None:
        """Find the descendants again."""
        found: dict[int, psutil.Process] = {}
        with suppress(psutil.Error):
            for pid in (self._pid, *_descendants(self._pid)):
                with suppress(psutil.NoSuchProcess):
                    found[pid] = self._members.get(pid) or psutil.Process(pid)
        self._members = found

    def is_alive(self) -> bool:
        """Return whether the process itself runs, by the kernel: the event loop notices its end later."""
        process = self._members.get(self._pid)
        try:
            return process is not None and process.status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    def resident_mb(self) -> float:
        """Return the sum of the resident sets, where shared memory counts for each process."""
        return sum(map(_resident, self._members.values())) / _MIB

    def proportional_mb(self) -> float:
        """Return the sum where shared memory counts once. Blocks for 10 ms for each GiB."""
        return sum(map(_proportional, self._members.values())) / _MIB

    def kill(self) -> None:
        """Kill all of them, also those with a session of their own, which a signal to the group does not reach."""
        for member in self._members.values():
            with suppress(psutil.Error):
                member.kill()  # psutil checks that the id was not reused


class MemoryWatch:
    """The memory limit of one job of the task `name`, in MiB for the whole family."""

    def __init__(self, tree: ProcessTree, name: str, limit_mb: float, timings: Timings) -> None:
        self._min_s, self._max_s = timings.memory_check_min_s, timings.memory_check_max_s
        self._tree = tree
        self._name = name
        self._limit_mb = limit_mb
        self._before_mb = tree.resident_mb()
        self.pause_s = self._pause_s(self._before_mb)
        """How long to wait for the job before the next check."""

    async def check(self) -> None:
        """Check the limit. Kills the family and raises `MemoryLimitExceeded` if it is exceeded."""
        self._tree.search()
        resident_mb = self._tree.resident_mb()
        self.pause_s = self._pause_s(resident_mb)
        if resident_mb <= self._limit_mb:
            return
        started_at = time.perf_counter()
        used_mb = await anyio.to_thread.run_sync(self._tree.proportional_mb, abandon_on_cancel=True)
        self.pause_s = max(self._min_s, (time.perf_counter() - started_at) / _DIVIDE_SHARE)
        if used_mb > self._limit_mb:
            self._tree.kill()
            raise MemoryLimitExceeded(self._text(used_mb))

    def _pause_s(self, resident_mb: float) -> float:
        return min(self._max_s, max(self._min_s, (self._limit_mb - resident_mb) / _FILL_MB_S))

    def _text(self, used_mb: float) -> str:
        others = len(self._tree) - 1
        started = f" with the {others} it started" if others > 0 else ""
        return (
            f"the worker process of task {self._name}{started} took {used_mb:.0f} MiB, more than its limit of "
            f"{self._limit_mb:g} MiB ({self._before_mb:.0f} MiB of it before the task began); let the task take less, "
            "or give it a larger memory_mb"
        )


def _descendants(pid: int) -> list[int]:
    if not _LISTS_CHILDREN:  # not Linux, or a kernel without it: all processes of the machine, 20 µs for each
        return [process.pid for process in psutil.Process(pid).children(recursive=True)]
    found: list[int] = []
    todo = [pid]
    while todo:
        with suppress(OSError), os.scandir(f"/proc/{todo.pop()}/task") as threads:
            for thread in threads:
                with suppress(OSError), open(f"{thread.path}/children", "rb") as children:  # noqa: PTH123  half the time
                    new = [int(each) for each in children.read().split()]
                    found += new
                    todo += new
    return found


def _resident(process: psutil.Process) -> int:
    try:
        return process.memory_info().rss
    except psutil.Error:
        return 0


def _proportional(process: psutil.Process) -> int:
    try:
        info = process.memory_full_info()
    except psutil.AccessDenied:  # a program of another user
        return _resident(process)
    except psutil.Error:
        return 0
    return getattr(info, "pss", info.uss)
