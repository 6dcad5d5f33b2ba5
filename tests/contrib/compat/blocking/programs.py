"""Run user programs as subprocesses that write their output to a file and never outlive the test."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).parents[3]
DEADLINE_S = 30.0
IGNORE_FORK_WARNING = "ignore:This process (pid=:DeprecationWarning"
"""A filter for the warning that a process with threads has forked. Several programs do this deliberately."""


class Program:
    def __init__(self, process: subprocess.Popen[bytes], out: Path) -> None:
        self.process = process
        self._out = out

    @property
    def said(self) -> str:
        return self._out.read_text()

    @property
    def lines(self) -> list[str]:
        return self.said.splitlines()

    def until(self, text: str) -> None:
        """Wait until the program has printed `text`."""
        deadline = time.monotonic() + DEADLINE_S
        while text not in self.said:
            assert self.process.poll() is None, f"it has ended with {self.process.returncode}, and said:\n{self.said}"
            assert time.monotonic() < deadline, f"{text!r} not within {DEADLINE_S:g} s; it said:\n{self.said}"
            time.sleep(0.02)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal once the program has installed its signal handlers.

        An event handler can start before the main thread enters the blocking call that installs them. Until then,
        SIGTERM would kill the program.
        """
        deadline = time.monotonic() + DEADLINE_S
        while not self._catches(signal.SIGTERM):
            assert self.process.poll() is None, f"it has ended with {self.process.returncode}, and said:\n{self.said}"
            assert time.monotonic() < deadline, f"it never waited for signals; it said:\n{self.said}"
            time.sleep(0.01)
        self.process.send_signal(number)

    def _catches(self, number: signal.Signals) -> bool:
        """Return whether the process handles the signal. Assume that it does if /proc is unavailable."""
        try:
            status = Path(f"/proc/{self.process.pid}/status").read_text()
        except FileNotFoundError:
            return True
        caught = next((line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")), "0")
        return bool(int(caught, 16) >> (number - 1) & 1)

    def end(self, timeout: float = DEADLINE_S) -> int:
        """Wait for the program to exit and return its exit code."""
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"it did not end within {timeout:g} s, and said:\n{self.said}") from None


class Programs:
    """A launcher that runs programs in the test's temporary directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._started: list[Program] = []

    def start(self, text: str, *words: str, **environment: str) -> Program:
        """Start a program with the source code `text`. Its stdout and stderr are merged."""
        number = len(self._started)
        path, out = self.folder / f"program{number}.py", self.folder / f"program{number}.out"
        path.write_text(dedent(text))
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("RABBITMQ_")}
        with out.open("wb") as to:
            process = subprocess.Popen(
                [sys.executable, "-u", "-W", "error", "-W", IGNORE_FORK_WARNING, str(path), *words],
                cwd=self.folder,
                env={**inherited, "PYTHONPATH": str(ROOT), **environment},
                stdin=subprocess.DEVNULL,
                stdout=to,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C must reach only pytest, which then cleans up.
            )
        program = Program(process, out)
        self._started.append(program)
        return program

    def clean_up(self) -> None:
        for program in self._started:
            if program.process.poll() is None:
                program.process.kill()
            program.process.wait()
