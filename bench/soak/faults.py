"""The faults of the soak test. Each lasts for the given number of seconds, and then restores its target."""

from __future__ import annotations

import os
import shutil
import signal
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random

import anyio
import psutil

from bench.soak.ledger import Fault, record
from bench.soak.machines import Deployment, Machine, Process, Program
from tests.support.proxy import TcpProxy

INTERVAL_S = 30
"""The mean time between the starts of two faults."""
DURATIONS_S = (2, 5, 10, 20, 40)
THROTTLED_SHARE = 0.2
THROTTLE_PERIOD_S = 0.1


async def kill(process: Process, seconds: float) -> None:
    """Kill a process and its descendants, as a power failure would."""
    await process.kill()
    await anyio.sleep(seconds / 2)
    await process.start()


async def restart(program: Program, seconds: float) -> None:
    await program.stop()
    await anyio.sleep(seconds / 2)
    await program.start()


async def kill_child(program: Program, rng: Random, seconds: float) -> None:
    """Kill one descendant, such as a worker process, as the out-of-memory killer would."""
    if descendants := program.tree()[1:]:
        _signal([rng.choice(descendants)], signal.SIGKILL)
    await anyio.sleep(seconds)


async def freeze(process: Process, seconds: float) -> None:
    await _suspend(process.tree(), seconds)


async def throttle(process: Process, seconds: float) -> None:
    """Suspend a process and its descendants for most of each period, as a CPU quota does."""
    tree = process.tree()
    for _ in range(round(seconds / THROTTLE_PERIOD_S)):
        await _suspend(tree, THROTTLE_PERIOD_S * (1 - THROTTLED_SHARE))
        await anyio.sleep(THROTTLE_PERIOD_S * THROTTLED_SHARE)


async def fill_disk(machine: Machine, seconds: float) -> None:
    """Fill the disk, as another program might."""
    filler = machine.disk / "filler"
    with filler.open("wb") as file:
        while free := shutil.disk_usage(machine.disk).free:
            with suppress(OSError):  # Another process can take some of the space first.
                os.posix_fallocate(file.fileno(), filler.stat().st_size, free)
    await anyio.sleep(seconds)
    filler.unlink()


async def cut_link(uplink: TcpProxy, seconds: float) -> None:
    """Reset the connections, and refuse new ones."""
    uplink.refusing = True
    uplink.cut()
    await anyio.sleep(seconds)
    uplink.refusing = False


async def stall_link(uplink: TcpProxy, seconds: float) -> None:
    """Stop all traffic without closing the connections."""
    uplink.stall()
    await anyio.sleep(seconds)
    uplink.resume()


async def _suspend(processes: list[psutil.Process], seconds: float) -> None:
    _signal(processes, signal.SIGSTOP)
    try:
        await anyio.sleep(seconds)
    finally:
        _signal(processes, signal.SIGCONT)


def _signal(processes: Iterable[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


@dataclass(frozen=True)
class Injection:
    """A kind of fault, applied to one target."""

    kind: str
    target: str
    run: Callable[[float], Awaitable[None]]

    @property
    def replaces_processes(self) -> bool:
        return self.kind in ("kill", "restart", "kill_child")


class Injector:
    """The source of faults. Faults can overlap, unless they have the same target."""

    def __init__(self, deployment: Deployment, seed: int) -> None:
        self._locks: dict[str, anyio.Lock] = defaultdict(anyio.Lock)
        self._rng = Random(seed)
        self._injections = list(self._list_injections(deployment))

    async def run(self, seconds: float) -> None:
        """Inject faults for `seconds`, and return when the last one is over.

        No process is replaced in the second half of that time, because a restart would hide a leak.
        """
        # A short test has more frequent faults, so that its first half includes all of them.
        interval_s = min(INTERVAL_S, 0.4 * seconds / len(self._injections))
        async with anyio.create_task_group() as faults:
            survivable = [injection for injection in self._injections if not injection.replaces_processes]
            for injections in (self._injections, survivable):
                with anyio.move_on_after(seconds / 2):
                    for injection in self._shuffle_forever(injections):
                        await anyio.sleep(interval_s * self._rng.uniform(0.2, 1.8))
                        faults.start_soon(self._inject, injection, self._rng.choice(DURATIONS_S))

    def _list_injections(self, deployment: Deployment) -> Iterator[Injection]:
        for process in (*deployment.programs, *deployment.servers):
            for fault in (kill, freeze, throttle):
                yield Injection(fault.__name__, process.name, partial(fault, process))
        for program in deployment.programs:
            yield Injection("restart", program.name, partial(restart, program))
            if program.tree()[1:]:
                yield Injection("kill_child", program.name, partial(kill_child, program, self._rng))
        for name, machine in deployment.machines.items():
            yield Injection("fill_disk", name, partial(fill_disk, machine))
        for name, uplink in deployment.uplinks.items():
            for fault in (cut_link, stall_link):
                yield Injection(fault.__name__, f"uplink of {name}", partial(fault, uplink))

    def _shuffle_forever(self, injections: list[Injection]) -> Iterator[Injection]:
        """Yield every injection once before any is repeated."""
        while True:
            yield from self._rng.sample(injections, len(injections))

    async def _inject(self, injection: Injection, seconds: float) -> None:
        async with self._locks[injection.target]:
            since = time.time()
            await injection.run(seconds)
            record(Fault(injection.kind, injection.target, since))
