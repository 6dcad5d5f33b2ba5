"""The guard, a small process that kills child processes when their worker is unable to do so.

A worker cannot stop its tasks after it has been killed, while it is frozen, or while its event loop is blocked. The
child processes cannot do that themselves, because a task may hold the GIL indefinitely. The kernel's parent-death
signal is not sufficient either, because a task's subprocesses do not inherit it.

Each pool starts one guard. Every line on the guard's standard input is a JSON list of all the processes to guard, each
with a PID and the `time.monotonic()` value at which it must be killed. That clock is the same in all processes.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
import time
from contextlib import suppress
from typing import Final

import psutil

POLL_S: Final = 1.0
"""How often to check whether the worker has exited, in seconds.

Polling is needed only if a process forked from the worker keeps the pipe open.
"""


class ProcessGroup:
    """A child process and everything that it has started."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._leader: psutil.Process | None = None
        with suppress(psutil.Error):
            self._leader = psutil.Process(pid)

    def kill(self) -> None:
        """Kill the process group, and any descendants that have left it by starting a new session."""
        descendants: list[psutil.Process] = []
        if self._leader is not None and self._leader.is_running():
            with suppress(psutil.Error):
                descendants = self._leader.children(recursive=True)
        elif psutil.pid_exists(self._pid):  # The PID has been reused, which is possible only if the group is empty.
            return
        # macOS raises PermissionError if the group contains only zombie processes.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._pid, signal.SIGKILL)
        for each in descendants:
            with suppress(psutil.Error):
                each.kill()


def main() -> None:
    """Kill each process when its deadline passes, and kill all remaining processes when the worker exits."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    worker, unread = int(sys.argv[1]), b""
    deadlines: dict[int, float] = {}
    groups: dict[int, ProcessGroup] = {}
    while True:
        is_orphan, now = os.getppid() != worker, time.monotonic()
        wait_s = 0.0 if is_orphan else min([POLL_S, *(at - now for at in deadlines.values())])
        if select.select([0], [], [], max(0.0, wait_s))[0]:  # Read first, because a deadline may have been extended.
            if not (data := os.read(0, 65_536)):
                break
            *lines, unread = (unread + data).split(b"\n")
            if lines:
                deadlines = dict(json.loads(lines[-1]))
                groups = {pid: groups.get(pid) or ProcessGroup(pid) for pid in deadlines}
        elif is_orphan:
            break
        else:
            for pid in [pid for pid, at in deadlines.items() if at <= now]:
                groups.pop(pid).kill()
                del deadlines[pid]
    for group in groups.values():
        group.kill()


if __name__ == "__main__":
    main()
