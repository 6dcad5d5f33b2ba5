"""The tasks that run on the stack: those of the load generators, and one that allocates memory."""

from __future__ import annotations

import os
import time
from pathlib import Path

import anyio

from fogactors import Context, Service, task

TRACE = "ran"
"""The prefix of a trace line, which is followed by the load's name and the task's number."""
LONG_TTL_S = 3600.0
"""A result TTL that outlasts any test. Results are checked at the end, and an update can outlast the default TTL."""


@task(name="swarm.touch")
async def touch(load: str, number: int) -> int:
    """Write a trace of this run to standard output, where the host's Docker Engine stores it.

    A single write prevents log lines from interleaving with the trace.
    """
    os.write(1, f"{TRACE} {load} {number}\n".encode("ascii"))
    return number


@task(name="swarm.fill", tier="heavy", process=True, time_limit=90)
def fill(mb: int, folder: Path, together: int) -> int:
    """Hold `mb` MiB of memory until `together` tasks in the same container have done so."""
    held = b"x" * (mb << 20)
    folder.mkdir(exist_ok=True)
    (folder / str(os.getpid())).touch()
    while len(list(folder.iterdir())) < together:
        time.sleep(0.1)
    return len(held) >> 20


mixed = Service("mixed")


@mixed.task
async def increment(number: int) -> int:
    await anyio.sleep(1)  # Several flows are therefore running at any moment.
    return number + 1


@mixed.task(result_ttl=LONG_TTL_S)
async def total(numbers: list[int]) -> int:
    return sum(numbers)


@mixed.task(result_ttl=LONG_TTL_S)
async def tick(load: str, ctx: Context = Context()) -> None:
    """Write the due time and the task ID of a scheduled run to standard output."""
    assert ctx.due is not None
    os.write(1, f"due {load} {ctx.due.timestamp():.0f} {ctx.id}\n".encode("ascii"))
