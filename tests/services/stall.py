"""Simulate a busy disk by suspending the thread that syncs a server's file while its other threads keep running.

`python -m tests.services.stall PID THREAD` runs as a separate process, because only the thread that attached with
ptrace can detach. It prints `held` and keeps the thread suspended until it is killed or the server dies. Exiting
resumes the thread.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from subprocess import PIPE

import anyio

from tests.services.errors import ServiceUnavailable

REDIS_SYNC = "bio_aof"
"""The thread of redis-server that syncs the append-only file, with `appendfsync everysec`."""
_SEIZE, _INTERRUPT, _WALL = 0x4206, 0x4207, 0x40000000
_ANSWER_S = 10


@asynccontextmanager
async def held_thread(pid: int, name: str) -> AsyncIterator[None]:
    """Suspend the named thread during the block. Raise `ServiceUnavailable` if the kernel does not permit it."""
    command = [sys.executable, "-m", "tests.services.stall", str(pid), name]
    async with await anyio.open_process(command, stdout=PIPE, stderr=PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stderr is not None
        try:
            with anyio.fail_after(_ANSWER_S):
                try:
                    await holder.stdout.receive()
                except anyio.EndOfStream:
                    raise ServiceUnavailable((await holder.stderr.receive()).decode().strip()) from None
            yield
        finally:
            if holder.returncode is None:
                holder.kill()


def _hold(pid: int, name: str) -> None:
    tasks = Path(f"/proc/{pid}/task")
    found = [int(each.name) for each in tasks.iterdir() if (each / "comm").read_text().strip() == name]
    if len(found) != 1:
        sys.exit(f"process {pid} has {len(found)} threads {name}")
    libc = ctypes.CDLL(None, use_errno=True)
    for request in (_SEIZE, _INTERRUPT):
        if libc.ptrace(request, found[0], None, None) != 0:
            sys.exit(f"thread {name} of process {pid} cannot be held: {os.strerror(ctypes.get_errno())}")
    os.waitpid(found[0], _WALL)  # Wait until the thread has stopped.
    sys.stdout.write("held\n")
    sys.stdout.flush()
    # Wait for the thread to exit with the server. No other process is notified of the exit until the tracer has been.
    os.waitpid(found[0], _WALL)


if __name__ == "__main__":
    _hold(int(sys.argv[1]), sys.argv[2])
