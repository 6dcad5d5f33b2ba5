"""Run a program: the event loop, signals, the shutdown deadline, and errors as one line and an exit code.

| code | meaning |
|---|---|
| 0 | stopped as asked |
| 1 | the work itself failed (a submitted task, a demo that lost something) |
| 2 | configuration or arguments, or refused by the broker |
| 3 | broker unreachable at boot |
| 4 | restart intensity exceeded |
| 5 | stuck: the shutdown budget ran out, or an actor did not end |
| 130, 143 | a second SIGINT or SIGTERM |
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib.util import find_spec
from typing import Any, Final, TypeVar

import anyio

from fogactors.core import ChildStuck, Events
from fogactors.core.signals import REPEAT_S, SIGNALS
from fogactors.errors import FogError, exit_code, leaves
from fogactors.text import printable

T = TypeVar("T")

EXIT_STUCK: Final = 5
EXIT_PIPE: Final = 141
_PR_SET_DUMPABLE: Final = 4
GC_AFTER: Final = 20_000
"""New objects until Python looks for cycles."""


class Stopping:
    """The request to stop, from the first signal or from an actor that is stuck. It sets `event`."""

    def __init__(self, budget_s: float, events: Events | None = None) -> None:
        self.event = anyio.Event()
        self.code = 0
        self._requested_at = 0.0
        self._budget_s = budget_s
        if events is not None:
            events.subscribe(self._on_stuck, lambda kind: issubclass(kind, ChildStuck))

    async def watch_signals(self) -> None:
        """Request a stop at the first SIGINT or SIGTERM, and end the process at once at the second: the broker then
        delivers unfinished tasks again. Run it in a task group."""
        with anyio.open_signal_receiver(*SIGNALS) as signals:
            async for number in signals:
                if self.event.is_set():
                    if anyio.current_time() - self._requested_at < REPEAT_S:
                        continue
                    _exit_now(128 + number, "stopped at once by a second signal; unfinished tasks are delivered again")
                print(f"fogactors: {signal.Signals(number).name}, draining; again to stop at once", file=sys.stderr)
                self.request()

    def request(self, code: int = 0) -> None:
        """Request a stop, after which the process ends with this exit code, within its budget."""
        if not self.event.is_set():
            self.code = code
            self._requested_at = anyio.current_time()
            self._start_deadline()
            self.event.set()

    def _on_stuck(self, _: object) -> None:
        # An actor that ignores its cancellation can only be replaced with the process.
        self.request(EXIT_STUCK)

    def _start_deadline(self) -> None:
        text = f"did not stop within {self._budget_s:g} s; unfinished tasks are delivered again"
        # A thread, because the event loop itself may be stuck.
        timer = threading.Timer(self._budget_s, _exit_now, (EXIT_STUCK, text))
        timer.daemon = True
        timer.start()


def run(main: Callable[[], Awaitable[int]], *, debug: bool = False) -> int:
    """Run `main` and return the exit code. An error is printed instead of raised."""
    try:
        return run_loop(main)
    except KeyboardInterrupt:
        return 130
    except BaseException as error:
        if isinstance(error, (SystemExit, GeneratorExit)):
            raise
        return report(error, debug=debug)


def run_loop(main: Callable[[], Awaitable[T]]) -> T:
    """Run `main`, on uvloop if it is installed, and return its result."""
    _hide_memory()
    # Messages are many small objects that live for milliseconds. With Python's default of 700 looking for cycles among
    # them takes a tenth of the time. `tasks.garbage` limits the memory that cycles can hold in the meantime.
    gc.set_threshold(GC_AFTER)
    use_uvloop = find_spec("uvloop") is not None

    async def quiet_main() -> T:
        asyncio.get_running_loop().set_exception_handler(_on_stray_error)
        return await main()

    return anyio.run(quiet_main, backend_options={"use_uvloop": use_uvloop})


def notify_ready() -> None:
    """Tell systemd that this process is up, if its unit asks for that."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, suppress(OSError):
            systemd.sendto(b"READY=1", address.replace("@", "\0", 1) if address.startswith("@") else address)


def _hide_memory() -> None:
    """Prevent other processes of this account, such as tasks in worker processes, from reading the passwords in our
    memory and environment.

    Works only on Linux, and not against root. It also prevents debugging and core dumps.
    """
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def _on_stray_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore failed lookups of host names: uvloop does not cancel them with their connect, so an unavailable store
    would log a traceback every few seconds."""
    if not isinstance(context.get("exception"), socket.gaierror):
        loop.default_exception_handler(context)


def report(error: BaseException, *, debug: bool) -> int:
    """Print an error as one line, with `debug` also the traceback, and return the exit code."""
    causes = leaves(error)
    if any(isinstance(cause, BrokenPipeError) for cause in causes):
        # The reader of our output has stopped, as `head` does. Discard what is left in the buffer.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_PIPE
    if debug:
        print(printable("".join(traceback.format_exception(error)), keep="\n\t"), file=sys.stderr, end="")
    # Other errors than ours are bugs, whose type is important.
    lines = [
        str(each) if isinstance(each, FogError) and str(each) else f"{type(each).__name__}: {each}" for each in causes
    ]
    for line in dict.fromkeys(lines):  # many tasks may fail for the same reason
        print(f"fogactors: {printable(line)}", file=sys.stderr)
    if not debug and any(not isinstance(cause, FogError) for cause in causes):
        print("fogactors: this is a bug; --debug shows where", file=sys.stderr)
    return exit_code(error)


def _exit_now(code: int, reason: str) -> None:
    """End the process at once: a hung thread of a library would delay an orderly exit."""
    print(f"fogactors: {reason}", file=sys.stderr, flush=True)
    os._exit(code)
