"""Tasks that allocate memory or simulate an out-of-memory kill in executor subprocesses. Amounts are in MiB."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path

from fogactors import task

GREED_MB = 1024


@task(process=True)
def die(note: Path) -> None:
    """Kill this process, as the kernel does when memory runs out."""
    with note.open("a") as file:
        file.write(f"{os.getpid()}\n")
    os.kill(os.getpid(), signal.SIGKILL)


@task(tier="heavy", memory_mb=200, process=True)
def greed(note: Path) -> int:
    """Allocate `GREED_MB` gradually. Write the process ID to `note`, then append the total after each allocation."""
    with note.open("a") as file:
        file.write(f"{os.getpid()}\n")
    kept: list[bytearray] = []
    for _ in range(GREED_MB // 8):
        kept.append(bytearray(b"x") * (8 << 20))
        with note.open("a") as file:
            file.write(f"{8 * len(kept)}\n")
        time.sleep(0.1)
    return len(kept)


@task(tier="heavy", process=True)
def hold(mb: int, seconds: float) -> int:
    held = bytearray(b"x") * (mb << 20)
    time.sleep(seconds)
    return len(held)


@task
async def nap(seconds: float) -> float:
    await asyncio.sleep(seconds)
    return seconds
