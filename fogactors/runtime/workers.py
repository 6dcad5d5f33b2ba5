"""Run roles in supervised subprocesses. `fogactors demo --amqp` runs its executors this way."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from contextlib import suppress
from subprocess import DEVNULL
from typing import Any, Final

import anyio

from fogactors.config.load import override
from fogactors.config.settings import Settings
from fogactors.core import Actor, Backoff, ChildSpec, StopRequested, SupervisorSpec
from fogactors.core.scopes import move_on_when
from fogactors.errors import FogError

_PR_SET_PDEATHSIG: Final = 1


class WorkerExited(FogError):
    """A worker process exited unexpectedly."""


class CommandActor(Actor[Any]):
    """An actor that runs `fogactors <args>` in a subprocess, and fails if the subprocess exits.

    When the actor stops, it sends SIGTERM to the subprocess and waits for it to exit.
    """

    def __init__(self, args: tuple[str, ...], env: dict[str, str], shutdown_s: float) -> None:
        self._args = args
        self._env = env
        self._shutdown_s = shutdown_s

    async def run(self) -> None:
        command = [sys.executable, "-m", "fogactors", *self._args, "--parent", str(os.getpid())]
        # Use a separate session, so that Ctrl-C reaches only this process, which then stops its workers gracefully.
        process = await anyio.open_process(
            command, stdin=DEVNULL, stdout=None, stderr=None, env=self._env, start_new_session=True
        )
        try:
            async with move_on_when(self.ctx.wait_stop):
                await process.wait()
            if process.returncode is None:
                process.terminate()
                with anyio.move_on_after(self._shutdown_s):
                    await process.wait()
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                with anyio.move_on_after(5.0, shield=True):
                    await process.wait()
        if self.ctx.stop_requested:
            raise StopRequested
        raise WorkerExited(f"`fogactors {' '.join(self._args)}` terminated with {_describe_exit(process.returncode)}")


def worker_tree(settings: Settings, modules: tuple[str, ...], config: str | None) -> SupervisorSpec:
    """Return a supervision tree with a reaper and one executor per tier, each in a subprocess that restarts on exit."""
    overrides = {
        "bus.url": settings.bus.url,
        "store.url": settings.store.url,
        "log.level": settings.log.level,
        # Disable probes, because the subprocesses cannot share a port and this process already monitors them.
        "probe.port": "0",
    }
    env = override(os.environ, overrides)
    options = ("--config", config) if config else ()
    imports = tuple(arg for module in modules for arg in ("--import", module))
    roles = [("dlq-reaper", ("run", "dlq-reaper"))]
    roles += [(tier.name, ("run", "tier-executor", "--tier", tier.name, *imports)) for tier in settings.tiers]
    shutdown_s = settings.shutdown.timeout_s + 2.0
    return SupervisorSpec(
        id="workers",
        exceeded="pause",
        backoff=Backoff(first_s=0.5, max_s=10.0),
        children=tuple(
            ChildSpec(
                id=name,
                factory=lambda args=args: CommandActor((*options, *args), env, settings.shutdown.timeout_s),
                shutdown_s=shutdown_s,
            )
            for name, args in roles
        ),
    )


def stop_with(parent: int) -> None:
    """Arrange for this process to receive SIGTERM when its parent exits or is killed. This works only on Linux."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGTERM), 0, 0, 0)
    if os.getppid() != parent:  # The parent may have exited before the `prctl` call.
        raise WorkerExited(f"the parent process {parent} has exited")


def _describe_exit(code: int | None) -> str:
    if code is not None and code < 0:
        return signal.Signals(-code).name
    return f"exit code {code}"
