"""Start, supervise and stop the worker processes."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, BinaryIO, Final, NoReturn

import anyio
from msgspec import Struct

from fogactors.core import Actor, ActorSystem, Backoff, ChildSpec, Events, Intensity, StopRequested, SupervisorSpec
from fogactors.core.scopes import background, move_on_when
from fogactors.errors import ConfigError, FogError
from fogactors.roles.health import OK, PROGRAM
from fogactors.roles.heartbeat import loop_blocked
from fogactors.runtime.boot import EXIT_STUCK, RESTART, THREAD_WAIT_S, Stopping
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.workers.attempts import REGION_BYTES
from fogactors.runtime.workers.messages import (
    Assignment,
    KillRequest,
    Manifest,
    StopAll,
    Surplus,
    UsageReport,
    WorkerStatus,
    decode_from_worker,
)
from fogactors.runtime.workers.shares import Allocator
from fogactors.runtime.workers.watch import INTERRUPT, INTERRUPT_S, Liveness, max_blocked_s, report_stuck
from fogactors.store import AttemptStart
from fogactors.tasks.logs.events import log_event
from fogactors.tasks.process import forkserver
from fogactors.tasks.process.forked import REAP_S, ForkedProcess, Pipe
from fogactors.tasks.process.frames import encode
from fogactors.tasks.tiers import Amount
from fogactors.util.clock import loop_time, utc_now
from fogactors.util.entropy import random_hex

CHECK_S: Final = 1.0
"""The interval at which the parent checks that Python code can run in a worker process, in seconds."""
RELOAD_S: Final = 3.0
"""The time that a process has to exit during a reload before it is killed, in seconds."""
EXIT_MARGIN_S: Final = 2.0
"""The time by which the parent's shutdown timeout exceeds that of its worker processes, in seconds."""
FATAL_CODES: Final = (2, 3, 4)
"""The exit codes that stop the whole command if they occur during its startup. `runtime/boot.py` lists them."""
FAILED_STARTS: Final = 2
"""The number of consecutive failures to start after which a process is reported."""
SLOW_START_S: Final = 30.0
"""The time after which a process that is still starting is reported, in seconds."""
EXIT_POLL_S: Final = 0.005
"""The interval at which the parent checks whether the fork server has exited, in seconds."""
BACKOFF: Final = Backoff(first_s=0.2, max_s=10.0)

_SERVER: Final = "FOGACTORS_FORK_SERVER"
_TMPFS: Final = "/dev/shm"  # noqa: S108


class WorkerExited(FogError):
    """A worker process exited unexpectedly."""


class ForkServer:
    """The parent's fork server. Create it before any thread or connection exists.

    Args:
        main: The function that runs in each worker process, given its connection to the parent.
    """

    def __init__(self, main: Callable[[socket.socket], NoReturn]) -> None:
        if not hasattr(os, "fork"):
            raise ConfigError("workers require Linux or macOS; on Windows, use WSL")
        if descriptor := os.environ.pop(_SERVER, ""):  # `_start_again` has started this command.
            main(forkserver.serve(socket.socket(fileno=int(descriptor))))
        self._start_options: dict[str, Any] = {"env": dict(os.environ), "cwd": Path.cwd(), "start_new_session": True}
        ours, theirs = socket.socketpair()
        sys.stdout.flush()
        pid = os.fork()
        if pid == 0:
            ours.close()
            os.setsid()  # The server must survive a signal to the parent's process group, in order to clean up.
            main(forkserver.serve(theirs))
        theirs.close()
        self._pid = pid
        self._pipe = Pipe(ours)

    async def fork(self) -> ForkedProcess:
        """Start a worker process. Raises `WorkerExited`."""
        try:
            if self._has_exited():
                self._start_again()
            return await ForkedProcess.fork(self._pipe)
        except (OSError, EOFError) as error:
            raise WorkerExited(f"a worker process could not be started: {str(error) or 'no reply'}") from error

    def close(self) -> None:
        """Stop the server, which kills any remaining worker processes."""
        self._pipe.socket.close()
        deadline = time.monotonic() + REAP_S
        while not self._has_exited() and time.monotonic() < deadline:
            time.sleep(EXIT_POLL_S)

    def _has_exited(self) -> bool:
        with suppress(ChildProcessError):
            return os.waitpid(self._pid, os.WNOHANG)[0] != 0
        return True

    def _start_again(self) -> None:
        """Replace a server that was killed. Forking is no longer safe, so this runs the command again."""
        self._pipe.close()
        ours, theirs = socket.socketpair()
        self._pipe = Pipe(ours)
        self._start_options["env"][_SERVER] = str(theirs.fileno())
        with theirs:
            command = [sys.executable, *sys.orig_argv[1:]]
            self._process = subprocess.Popen(command, pass_fds=[theirs.fileno()], **self._start_options)  # noqa: S603
        self._pid = self._process.pid


async def load(server: ForkServer) -> tuple[ForkedProcess, Manifest | None]:
    """Start a process, and wait for it to import the application. The manifest is `None` if the process has exited."""
    process = await server.fork()
    try:
        frame = await process.channel.receive()
        message = decode_from_worker(frame)
        if isinstance(message, Manifest):
            return process, message
    except EOFError:
        with anyio.move_on_after(REAP_S):  # Let the process finish printing its error.
            await process.wait()
    except BaseException:
        await process.kill()
        raise
    await process.kill()
    return process, None


def _shared_memory(size: int) -> BinaryIO:
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        # Unlike a temporary file, this works in a container that has no writable directory.
        file = os.fdopen(os.memfd_create("fogactors"), "wb")
    else:
        # Some Python builds, such as conda's, lack `os.memfd_create` even on Linux. Prefer a tmpfs, because the kernel
        # would otherwise write the memory-mapped file to disk.
        directory = _TMPFS if os.access(_TMPFS, os.W_OK) else None
        file = TemporaryFile(dir=directory)  # noqa: SIM115
    file.truncate(size)
    return file


@dataclass(slots=True)
class _ProcessState:
    """The per-process state that is kept when a worker process is replaced."""

    index: int
    loaded: ForkedProcess | None = None
    process: ForkedProcess | None = None
    status: WorkerStatus = field(default_factory=WorkerStatus)
    paused: tuple[str, ...] = ()
    unresponsive_s: float = 0.0
    started_at: float = inf
    starts: int = 0
    """The number of starts since a process was last ready."""
    interrupted: list[AttemptStart] = field(default_factory=list[AttemptStart])

    @property
    def root(self) -> str:
        """The name of the process's root supervisor."""
        return f"worker-process-{self.index + 1}"


class Workers:
    """The worker processes of one command. Each has a separate root supervisor, so that their restarts are independent.

    Args:
        server: The fork server.
        first: The process that has sent the manifest, which becomes the first worker process.
        manifest: The description of the application.
        settings: The parent's settings.
        shares: The capacity of each process.
        local: The largest task that waits only for its own process.
        reloads: If true, a process that fails to start waits for `reload` instead of stopping the command.

    Attributes:
        instance: The ID that the heartbeats of all the processes share.
    """

    def __init__(
        self,
        server: ForkServer,
        first: ForkedProcess,
        manifest: Manifest,
        settings: Settings,
        shares: list[Amount],
        local: Amount,
        *,
        reloads: bool,
    ) -> None:
        self.instance = random_hex(4)
        self._stop_s = manifest.stop_s + 1
        self._server = server
        self._manifest = manifest
        self._settings = settings
        self._shares = shares
        self._local = local
        self._reloads = reloads
        self._states = [_ProcessState(index) for index in range(len(shares))]
        self._states[0].loaded = first
        self._allocator = Allocator(shares, local, self._send)
        self._has_started = False
        self._is_reloading = False
        self._has_reloaded = False
        self._changed = anyio.Event()
        self._replacing = anyio.Lock()

    @asynccontextmanager
    async def running(self, url: str, stopping: Stopping, events: Events) -> AsyncGenerator[None]:
        """Run the processes, and drain them when the block exits. `url` is the URL of `fogactors up`, if any."""
        self._url = url
        self._stopping = stopping
        with _shared_memory(len(self._states) * REGION_BYTES) as self._attempts:
            async with ActorSystem(events=events) as self._system:
                await self._start()
                try:
                    yield
                finally:
                    with anyio.CancelScope(shield=True):  # The shutdown timeouts of the actors bound this wait.
                        await self._stop()

    async def wait_ready(self) -> None:
        """Wait until every process has finished starting."""
        while not all(state.status.is_ready for state in self._states):
            await self._changed.wait()

    async def reload(self) -> None:
        """Replace all processes, so that they import the application again."""
        async with self._replacing:
            self._is_reloading = True
            self._has_reloaded = True
            await self._stop()
            self._is_reloading = False
            await self._start()

    async def replace(self) -> None:
        """Replace the processes one at a time. Each drains only after its successor has imported the application.

        The successor starts working after the drain, because it may need the same capacity, device or port.

        Raises:
            WorkerExited: A successor is unusable, or the worker is stopping. No further process is replaced.
        """
        # Start with the processes that are not working, so that a bad release cannot stop one more on each attempt.
        for state in sorted(self._states, key=lambda state: state.status.is_ready):
            successor = await self._load_successor()
            with anyio.CancelScope(shield=True):  # The actor's shutdown timeout bounds this wait.
                async with self._replacing:
                    await self._system.stop(self._system.ref(state.root))
                    if self._stopping.event.is_set():
                        await successor.kill()
                        raise WorkerExited("the worker is shutting down")
                    state.loaded = successor
                    await self._start_root(state)
            while not state.status.is_ready:
                await self._changed.wait()

    async def _load_successor(self) -> ForkedProcess:
        process, manifest = await load(self._server)
        if manifest is None:
            raise WorkerExited(f"the new process {process.describe_exit()} while importing the application")
        if (manifest.services, manifest.urls) != (self._manifest.services, self._manifest.urls):
            await process.kill()
            raise WorkerExited("the names or URLs of the services have changed, which requires a restart")
        return process

    def checks(self) -> dict[str, str]:
        """Return the readiness checks of the healthiest process, because a restart is not an outage."""
        reports = [state.status.checks or {PROGRAM: "starting"} for state in self._states]
        return min(reports, key=lambda checks: sum(text != OK for text in checks.values()))

    def problems(self) -> tuple[str, ...]:
        """Describe each process that is frozen or cannot start."""
        problems: list[str] = []
        for state in self._states:
            name = f"worker process {state.index + 1}"
            if state.process is not None and state.unresponsive_s >= self._settings.heartbeat.loop_blocked_s:
                problems.append(f"{name} (PID {state.process.pid}) is frozen")
            elif state.starts > FAILED_STARTS:
                problems.append(f"{name} keeps failing to start")
            elif state.starts and loop_time() - state.started_at > SLOW_START_S:
                problems.append(f"{name} has not finished starting after {SLOW_START_S:g} s")
        return tuple(problems)

    async def _start(self) -> None:
        for state in self._states:
            await self._start_root(state)

    async def _start_root(self, state: _ProcessState) -> None:
        factory = partial(WorkerProcess, partial(self._run, state))
        child = ChildSpec(id="process", factory=factory, restart="transient", shutdown_s=self._stop_s + REAP_S)
        intensity = Intensity(max_restarts=3, period_s=10.0)
        await self._system.start(
            SupervisorSpec(id=state.root, children=(child,), intensity=intensity, exceeded="pause", backoff=BACKOFF)
        )

    async def _stop(self) -> None:
        async with anyio.create_task_group() as stops:
            for root in self._system.tree():
                stops.start_soon(self._system.stop, self._system.ref(root.path))

    async def _run(self, state: _ProcessState, actor: WorkerProcess) -> None:
        """Run one process until it exits or the actor is stopped. Raises `WorkerExited` if it must be restarted."""
        state.starts += 1
        state.started_at = loop_time()
        process: Any = state.loaded
        state.loaded = None
        manifest = self._manifest
        if process is None:
            async with move_on_when(actor.ctx.wait_stop):
                process, manifest = await load(self._server)
        if process is None:
            return

        try:
            if manifest is not None:
                if self._reloads and manifest.services != self._manifest.services:
                    self._stopping.request(RESTART)  # The parent has registered the old services.
                    return
                await self._supervise(state, process, actor)
        finally:
            await process.kill()
            was_ready = state.status.is_ready
            self._clear(state)
        self._handle_exit(state, process, actor, was_ready=was_ready)

    def _clear(self, state: _ProcessState) -> None:
        """Forget a process that has exited, and release its capacity and its attempts."""
        state.process = None
        state.status = WorkerStatus()
        state.unresponsive_s = 0.0
        self._allocator.leave(state.index)
        os.pwrite(self._attempts.fileno(), bytes(REGION_BYTES), state.index * REGION_BYTES)

    def _handle_exit(
        self, state: _ProcessState, process: ForkedProcess, actor: WorkerProcess, *, was_ready: bool
    ) -> None:
        """Decide what follows the exit of a process. Raises `WorkerExited` if the process must be restarted."""
        code = process.returncode or 0
        if actor.ctx.stop_requested or self._stopping.event.is_set():
            is_shutdown = self._stopping.event.is_set() and not self._is_reloading
            if is_shutdown and self._stopping.code == 0 and code != -signal.SIGTERM:
                self._stopping.code = code if code >= 0 else EXIT_STUCK
        elif not was_ready and self._reloads:
            if state.index == 0:
                print(f"fogactors: the worker {process.describe_exit()}; waiting for a change", file=sys.stderr)
        elif not was_ready and not self._has_started and code in FATAL_CODES:
            self._stopping.request(code)
        elif code == EXIT_STUCK or actor.has_killed:
            raise WorkerExited(f"worker process {process.pid} was stuck")
        else:
            raise WorkerExited(f"worker process {process.pid} {process.describe_exit()}")

    async def _supervise(self, state: _ProcessState, process: ForkedProcess, actor: WorkerProcess) -> None:
        """Serve a process until it exits."""
        liveness = self._share_memory(process)
        state.process = process
        self._assign(state)

        async def drain() -> None:
            async with move_on_when(self._stopping.event.wait):  # A shutdown must not wait for `replace`.
                await actor.ctx.wait_stop()
            process.send_signal(signal.SIGTERM)
            timeout_s = RELOAD_S if self._is_reloading else self._stop_s
            await anyio.sleep(timeout_s)

        async def kill_after(wait: Callable[[], Awaitable[None]]) -> None:
            await wait()
            actor.has_killed = True
            process.send_signal(signal.SIGKILL)

        listen = partial(self._listen, state, process)
        watch = partial(self._watch_gil, process, liveness)
        killers = [partial(kill_after, wait) for wait in (drain, listen, watch)]
        async with background(*killers, partial(self._watch_loop, state, liveness)):
            await process.wait()

    def _share_memory(self, process: ForkedProcess) -> Liveness:
        """Send a process the descriptors of its liveness record and of the table of attempts."""
        with _shared_memory(Liveness.SIZE) as file:
            liveness = Liveness(file.fileno())
            liveness.alive_at[0] = inf
            with suppress(OSError):  # The process has exited.
                socket.send_fds(process.channel.socket, [b"p"], [file.fileno(), self._attempts.fileno()])
        return liveness

    def _assign(self, state: _ProcessState) -> None:
        """Tell a process to start working, and give it its share of the capacity."""
        is_shared = len(self._shares) > 1
        share = self._shares[state.index] if is_shared else None
        assignment = Assignment(
            number=state.index + 1,
            instance=self.instance,
            url=self._url,
            share=share,
            capacity=sum(self._shares[1:], self._shares[0]),
            local=self._local,
            paused=state.paused,
            interrupted=state.interrupted,
            is_reload=self._has_reloaded,
        )
        self._send(state.index, assignment)
        if is_shared:
            self._allocator.join(state.index)
        state.interrupted = []

    async def _listen(self, state: _ProcessState, process: ForkedProcess) -> None:
        """Handle a process's messages, and return if it asks to be killed."""
        with suppress(EOFError):
            while True:
                frame = await process.channel.receive()
                message = decode_from_worker(frame)
                match message:
                    case Surplus():
                        self._allocator.offered(state.index, message)
                    case UsageReport():
                        self._allocator.reported(state.index, message, loop_time())
                    case WorkerStatus():
                        state.status = message
                        state.paused = message.paused
                        if message.is_ready:
                            self._has_started = True
                            state.starts = 0
                        self._changed.set()
                        self._changed = anyio.Event()
                    case StopAll(code):
                        self._stopping.request(code)
                    case KillRequest(interrupted):
                        state.interrupted = interrupted
                        return
                    case _:
                        pass
        await anyio.sleep(THREAD_WAIT_S + EXIT_MARGIN_S)  # The process is exiting.

    async def _watch_loop(self, state: _ProcessState, liveness: Liveness) -> None:
        """Track whether a process's event loop is running, so that the other processes do not wait for it."""
        while True:
            ticked_at = liveness.ticked_at[0]
            await anyio.sleep(CHECK_S)
            is_responsive = liveness.ticked_at[0] != ticked_at
            if is_responsive:
                state.unresponsive_s = 0.0
            else:
                state.unresponsive_s += CHECK_S
            self._allocator.set_responsive(state.index, is_responsive)

    async def _watch_gil(self, process: ForkedProcess, liveness: Liveness) -> None:
        """Return when a process has not run Python code for too long. `StuckWatch` handles the other cases."""
        settings = self._settings
        checks = 0
        stack = None
        while True:
            await anyio.sleep(CHECK_S)
            # Count the checks instead of reading the clock, because the parent may have been suspended too.
            if loop_time() - liveness.alive_at[0] > CHECK_S:
                checks += 1
            else:
                checks = 0
            blocked_s = checks * CHECK_S
            if blocked_s < settings.heartbeat.loop_blocked_s:
                stack = None
                continue

            if stack is None:
                stacks = await process.stacks()
                stack = "\n".join(stacks)
                name = f"a call that holds the GIL in process {process.pid}"
                log_event(loop_blocked(utc_now(), settings.node.name, blocked_s, name, stack))
            process.send_signal(INTERRUPT)

            if self._is_overdue(liveness, blocked_s):
                report_stuck("the process is unresponsive, and all its time limits have expired", stack, process.pid)
                return
            if blocked_s >= max_blocked_s(settings):
                report_stuck(f"the process has been unresponsive for {blocked_s:.0f} s", stack, process.pid)
                return

    def _is_overdue(self, liveness: Liveness, blocked_s: float) -> bool:
        """Return whether the code that is blocking a process has used up all the time that it is allowed."""
        grace_s = self._settings.timings.stuck_grace_s
        # If no time limit applied when the process stopped responding, the blocking code has no time limit.
        has_limit = liveness.deadline[0] > liveness.alive_at[0] - grace_s
        if has_limit:
            return loop_time() - liveness.deadline[0] - grace_s > INTERRUPT_S
        return blocked_s >= self._settings.heartbeat.loop_dead_s

    def _send(self, index: int, message: Struct) -> None:
        # The buffer cannot fill up, because the parent sends only a few messages for each one that it receives.
        process = self._states[index].process
        if process is not None:
            process.channel.send_nowait(encode(message))


class WorkerProcess(Actor[Any]):
    """The actor that represents a worker process. It fails if the process exits, so that its supervisor restarts it."""

    def __init__(self, run: Callable[[WorkerProcess], Awaitable[None]]) -> None:
        self._run = run
        self.has_killed = False

    async def run(self) -> None:
        await self._run(self)
        if self.ctx.stop_requested:
            raise StopRequested
