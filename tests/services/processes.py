"""Helpers for tracking processes that outlive their parent, and an interprocess lock."""

import errno
import fcntl
import os
import signal
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import anyio

_POLL_S = 0.02
_LOCK_POLL_S = 0.2


@dataclass(frozen=True)
class ProcessId:
    """A PID and its process's start time, which together guard against PID reuse.

    The start time consists of the boot ID and the kernel's tick count, so changes to the system clock do not affect it.
    """

    pid: int
    started: str

    @classmethod
    def of(cls, pid: int) -> ProcessId:
        """Identify a running process. Raise `ProcessLookupError` if it does not exist."""
        started = _started(pid)
        if started is None:
            raise ProcessLookupError(errno.ESRCH, f"process {pid} is gone")
        return cls(pid, started)

    def alive(self) -> bool:
        """Return whether the process is running. A zombie counts as exited."""
        return _started(self.pid) == self.started

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, or do nothing if the process has exited."""
        if self.alive():  # Some Python builds, such as conda-forge's, lack `os.pidfd_open`.
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


def _started(pid: int) -> str | None:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return None
    # The program name is in parentheses and can contain any character, so split at the last parenthesis.
    fields = stat.rpartition(")")[2].split()
    if fields[0] in "ZX":
        return None
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return f"{boot}:{fields[19]}"


async def wait_gone(process: ProcessId, timeout: float) -> bool:
    """Wait up to `timeout` seconds for the process to exit, and return whether it did."""
    with anyio.move_on_after(timeout):
        while process.alive():  # noqa: ASYNC110 (only a parent is notified when a process exits)
            await anyio.sleep(_POLL_S)
    return not process.alive()


@asynccontextmanager
async def file_lock(path: Path, timeout: float) -> AsyncGenerator[int]:
    """Hold an exclusive lock, which the kernel releases if the process dies. Raise `TimeoutError` after `timeout`.

    Yield the lock's file descriptor. A child that inherits it keeps holding the lock if this process is killed.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        with anyio.fail_after(timeout):
            while True:
                try:
                    fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    await anyio.sleep(_LOCK_POLL_S)
        yield handle
    finally:
        os.close(handle)
