"""The base class for test servers, which manages their directory, ports and lifecycle."""

import atexit
import os
import random
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT
from types import TracebackType
from typing import Self

import anyio

from tests.services.errors import ServiceFailed, tail
from tests.services.processes import ProcessId, wait_gone
from tests.services.releases import Release
from tests.services.routes import Route, Running, choose_route
from tests.services.state import Record, new_folder, remove, sweep

# These ports are below the kernel's ephemeral range. Otherwise, a client that keeps reconnecting to a stopped server
# could be assigned the server's port, connect to itself, and prevent the server from restarting.
_PORTS = range(20_000, 32_000, 10)
_BOOT_S = 120
_POLL_S = 0.01
_READY_POLL_S = 0.05  # Faster polling would distort the tests' measurements.
_RUN_INSIDE_S = 60


@dataclass(frozen=True)
class Boot:
    """The timings of one server start.

    `port_open_s` and `ready_s` are seconds since the spawn. `port_open_at` is a `time.monotonic` timestamp.
    """

    port_open_s: float
    ready_s: float
    port_open_at: float


class Server(ABC):
    """A test server. Only one asyncio task may use it at a time, but it can move between event loops.

    A `kept` server outlives this process and runs until `python -m tests.services stop`. If this process is killed
    before it stops any other server, the next process that uses this package stops it.
    """

    stop_signal = signal.SIGTERM
    """The signal that stops the server gracefully."""

    def __init__(self, release: Release, *, kept: bool = False) -> None:
        self.release = release
        self.version = ""
        self._kept = kept
        self.route: Route | None = None  # Defaults to the cheapest available route.
        self._folder: Path | None = None
        self._running: Running | None = None
        self._spawned: subprocess.Popen[bytes] | None = None
        self._base_port = 0

    # Methods that subclasses implement.

    @property
    @abstractmethod
    def log_path(self) -> Path: ...

    @abstractmethod
    def environment(self) -> dict[str, str]: ...

    @abstractmethod
    def program(self) -> list[str]: ...

    @abstractmethod
    def write_configuration(self) -> None:
        """Write the configuration files to `self.home`. The ports have already been chosen."""

    @abstractmethod
    async def probe(self) -> str | None:
        """Return the version that the server reports, or `None` if it is not ready."""

    @abstractmethod
    def variables(self) -> dict[str, str]:
        """Return the environment variables that give tests the server's address."""

    # Methods shared by all servers.

    @property
    def home(self) -> Path:
        if self._folder is None:
            raise RuntimeError(f"{self.release.name} has not been started")
        return self._folder / "home"

    @property
    def port(self) -> int:
        """The server's main port on 127.0.0.1. The next nine ports are also reserved for it."""
        return self._base_port

    @property
    def pid(self) -> int:
        """The server's PID on the host. Send it SIGSTOP to simulate an overloaded machine."""
        return self._started().pid

    async def start(self) -> Boot:
        """Start the server and wait until it is ready.

        The server uses new ports and no data, except after `kill9`, when it reuses both. Raise `ServiceUnavailable` if
        this machine cannot run it, or `ServiceFailed` if it fails to start.
        """
        if self._running is not None:
            raise RuntimeError(f"{self.release.name} is running")
        try:
            if self._folder is None:
                await sweep()
                self.route = self.route or await choose_route(self.release)
                self._base_port = free_ports()
                self._folder = new_folder(f"{self.release.name}-{self._base_port}")
                self.write_configuration()
            return await self._boot()
        except BaseException:
            with anyio.CancelScope(shield=True):
                await self.stop(grace_s=0)
            raise

    async def kill9(self) -> None:
        """Kill the server and all of its child processes immediately."""
        await self._started().kill()
        self._forget()

    async def restart(self) -> Boot:
        """Restart with the same ports and data. A running server is stopped gracefully first."""
        if self._running is not None:
            await self._end(grace_s=30)
        return await self.start()

    async def stop(self, grace_s: float = 10) -> None:
        """Stop the server, killing it after `grace_s` seconds, and remove its data. Safe to call twice."""
        if self._running is not None:
            await self._end(grace_s)
        elif self._spawned is not None:
            self._spawned.kill()
            self._forget()
        if self._folder is not None:
            await anyio.to_thread.run_sync(remove, self._folder)
            self._folder = None

    async def run_inside(self, *program: str, timeout: float = _RUN_INSIDE_S) -> str:
        """Run a program in the server's environment as the server's user, and return its output.

        Raise `ServiceFailed` on a nonzero exit code, or `TimeoutError` after `timeout` seconds.
        """
        if self.route is None:
            raise RuntimeError(f"{self.release.name} has not been started")
        command = self.route.inside(self._started(), self.environment(), program)
        with anyio.fail_after(timeout):
            done = await anyio.run_process(command, stdout=PIPE, stderr=STDOUT, check=False)
        output = done.stdout.decode(errors="replace")
        if done.returncode != 0:
            raise ServiceFailed(f"{' '.join(program[:2])} ended with {done.returncode}:\n{output}")
        return output

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with anyio.CancelScope(shield=True):
            await self.stop(grace_s=0)  # The data is no longer needed.

    def _started(self) -> Running:
        if self._running is None:
            raise RuntimeError(f"{self.release.name} is not running")
        return self._running

    async def _boot(self) -> Boot:
        began = time.monotonic()
        try:
            with anyio.fail_after(_BOOT_S):
                await self._spawn()
                await self._until(self._port_open, _POLL_S)
                opened = time.monotonic()
                await self._until(self._ready, _READY_POLL_S)
        except TimeoutError:
            raise ServiceFailed(f"{self.release.name} was not ready in {_BOOT_S} s{self._log_tail()}") from None
        if not self.release.accepts(self.version):
            raise ServiceFailed(
                f"{self.release.product} {self.release.version} is needed, but its source has moved on to "
                f"{self.version}: name another one in tests/services/releases.py"
            )
        return Boot(opened - began, time.monotonic() - began, opened)

    async def _spawn(self) -> None:
        folder, route = self.home.parent, self.route
        assert route is not None
        route.prepare(self.home)
        self._spawned = _spawn(route.command(self.home, self.environment(), self.program()), folder / "console.log")
        while (running := route.identify(self.home, self._spawned.pid)) is None:
            self._fail_if_dead()
            await anyio.sleep(_POLL_S)
        self._running = running
        owner = None if self._kept else ProcessId.of(os.getpid())
        Record(folder, self.release.name, running, owner, self.variables()).save()

    async def _until(self, condition: Callable[[], Awaitable[bool]], poll_s: float) -> None:
        while not await condition():
            self._fail_if_dead()
            await anyio.sleep(poll_s)

    async def _port_open(self) -> bool:
        return is_open(self.port)

    async def _ready(self) -> bool:
        self.version = await self.probe() or ""
        return bool(self.version)

    def _fail_if_dead(self) -> None:
        if self._spawned is not None and self._spawned.poll() is not None:
            code = self._spawned.returncode
            raise ServiceFailed(f"{self.release.name} ended with {code} while it started{self._log_tail()}")

    def _log_tail(self) -> str:
        return f"; its log ends:\n{tail(self.home.parent / 'console.log')}\n{tail(self.log_path)}"

    async def _end(self, grace_s: float) -> None:
        running = self._started()
        if grace_s > 0:
            running.signal(self.stop_signal)
            await wait_gone(running.processes[0], grace_s)
        await running.kill()
        self._forget()

    def _forget(self) -> None:
        if self._spawned is not None:
            self._spawned.wait(timeout=10)
        self._spawned = self._running = None


def is_open(port: int) -> bool:
    """Return whether a loopback port accepts connections. The kernel accepts or refuses them immediately."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_ports() -> int:
    """Reserve ten consecutive ports for the lifetime of this process, and return the first.

    Servers never use the last port. This process keeps it bound so that no other process can reserve the same range
    before the server starts.
    """
    for base in random.sample(_PORTS, k=len(_PORTS)):
        mark = socket.socket()
        try:
            mark.bind(("127.0.0.1", base + 9))
            for port in range(base, base + 4):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            mark.close()
            continue
        atexit.register(mark.close)
        return base
    raise ServiceFailed(f"no free ports between {_PORTS.start} and {_PORTS.stop}")


def _spawn(command: list[str], console: Path) -> subprocess.Popen[bytes]:
    with console.open("ab") as output:
        # Use a separate session so that Ctrl-C in the terminal does not reach the server.
        return subprocess.Popen(command, stdin=DEVNULL, stdout=output, stderr=STDOUT, start_new_session=True)
