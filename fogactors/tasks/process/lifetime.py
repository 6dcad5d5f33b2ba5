"""The client of the guard, which kills child processes when their worker exits or their task's permit expires."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from math import inf
from typing import IO, Final, cast

from fogactors.errors import ChildCrashed

current_deadline: Final[ContextVar[PermitDeadline | None]] = ContextVar("fogactors permit deadline", default=None)
"""The deadline of the current task's permit, or `None` if the task has no permit."""


class PermitDeadline:
    """The time at which a task's process is killed unless its permit is renewed. It is first set `seconds` ahead."""

    def __init__(self, seconds: float) -> None:
        self.at = time.monotonic() + seconds
        self.on_change: Callable[[], None] | None = None

    def extend(self, seconds: float) -> None:
        """Move the deadline to `seconds` from now."""
        self.at = time.monotonic() + seconds
        if self.on_change is not None:
            self.on_change()


class Guard:
    """The client of a pool's guard process. Its methods never wait for a response from the guard."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._deadlines: dict[int, float] = {}

    @property
    def is_running(self) -> bool:
        """Whether the guard process is running."""
        return self._process is not None and self._process.poll() is None

    def start(self, env: Mapping[str, str]) -> None:
        """Start a new guard process. Raises `OSError`."""
        self.stop()
        self._process = subprocess.Popen(  # noqa: S603
            [sys.executable, "-P", "-m", "fogactors.tasks.process.guard", str(os.getpid())],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            env=env,
            start_new_session=True,  # The guard must survive a signal to the worker's process group.
        )
        os.set_blocking(cast("IO[bytes]", self._process.stdin).fileno(), False)
        self._send()

    def stop(self) -> None:
        """Stop the guard process, without killing the processes that it guards."""
        if (process := self._process) is not None:
            self._process = None
            with process:
                process.kill()

    def watch(self, pid: int, until: float = inf) -> None:
        """Tell the guard to kill `pid` when the current process exits, or when `time.monotonic()` reaches `until`."""
        self._deadlines[pid] = until
        self._send()

    def forget(self, pid: int) -> None:
        """Stop guarding a process."""
        self._deadlines.pop(pid, None)
        self._send()

    @contextmanager
    def enforcing_permit(self, pid: int) -> Generator[None]:
        """Tell the guard to kill a process if the current task's permit expires during the block."""
        if (deadline := current_deadline.get()) is None:
            yield
            return

        def update() -> None:
            if pid in self._deadlines:  # The pool may have been closed.
                self.watch(pid, deadline.at)

        deadline.on_change = update
        update()
        try:
            yield
        except ChildCrashed as error:
            if deadline.at <= time.monotonic():
                raise ChildCrashed(
                    f"the child process {pid} was killed because the task's at_once permit was not renewed in time"
                ) from error
            raise
        finally:
            deadline.on_change = None
            if pid in self._deadlines:
                self.watch(pid)

    def _send(self) -> None:
        if self._process is None or self._process.stdin is None:
            return
        line = json.dumps(list(self._deadlines.items())).encode() + b"\n"
        with suppress(BrokenPipeError):
            if self._process.stdin.write(line) == len(line):
                return
        self.stop()  # The guard has exited or is stuck. The pool starts a new one before its next task.
