"""Run tasks, flows and a schedule as fast as a small store allows, and check that nothing degrades.

    .venv/bin/python -m tests.services run -- .venv/bin/python bench/sustained.py redis [--minutes 20]
    .venv/bin/python bench/sustained.py up [--minutes 20]

`redis` sets the server's `maxmemory` to 128 MiB, so use a disposable server. `up` uses the default settings. The client
keeps a fixed number of tasks in flight, so the measured rate is the highest that the system sustains.

The benchmark prints one row per minute. It exits with 1 if no task finishes for `STALL_S`, flows or scheduled runs
stop, a process keeps growing, or the last minute has less than 80% of the fifth minute's throughput.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import anyio
import psutil
import redis

from fogactors import Service, gather

SIZES = (100,) * 90 + (4_000,) * 8 + (60_000,) * 2
"""The distribution of result sizes, in bytes."""
CLIENTS = 8
BATCH = 50
TICK_S = 2
STALL_S = 10.0
REFERENCE_MINUTE = 5
MAX_GROWTH = 1.15
MAX_UP_MIB = 300

ReadMemory = Callable[[], int]
"""A function that returns the resident memory of a process, in bytes."""

sustained = Service("sustained")


@sustained.task(name="page")
async def page(size: int) -> str:
    return "x" * size


@sustained.task(name="total")
async def total(pages: list[str]) -> int:
    return sum(map(len, pages))


@sustained.every(seconds=TICK_S, overlap="allow")
@sustained.task(name="tick")
def tick() -> None:
    with Path(os.environ["SUSTAINED_TICKS"]).open("ab") as ticks:
        ticks.write(b".")


@dataclass
class Minute:
    """The measurements of one minute. `gap_s` is the longest time in which no task finished."""

    tasks: int = 0
    flows: int = 0
    ticks: int = 0
    gap_s: float = 0.0
    memory_mib: dict[str, int] = field(default_factory=dict[str, int])


@contextmanager
def running(log: Path, *words: str) -> Iterator[ReadMemory]:
    """Run a fogactors command, and wait until it is ready."""
    with log.open("w") as output:
        command = [sys.executable, "-m", "fogactors", *words]
        process = subprocess.Popen(command, cwd=Path(__file__).parent, stdout=output, stderr=output)
    try:
        while " is up" not in log.read_text():
            if process.poll() is not None:
                raise SystemExit(log.read_text())
            time.sleep(0.1)
        yield lambda: psutil.Process(process.pid).memory_info().rss
    finally:
        process.terminate()
        process.wait(60)


async def measure(count: int, processes: dict[str, ReadMemory], ticks: Path) -> list[Minute]:
    minutes = [Minute()]
    last_finished = time.monotonic()

    async def run_tasks() -> None:
        nonlocal last_finished
        while True:
            sizes = random.choices(SIZES, k=BATCH)
            for size, handle in zip(sizes, await sustained.submit_many(map(page.call, sizes)), strict=True):
                assert len(await handle.result(timeout=120)) == size
                now = time.monotonic()
                minute = minutes[-1]
                minute.tasks += 1
                minute.gap_s = max(minute.gap_s, now - last_finished)
                last_finished = now

    async def run_flows() -> None:
        while True:
            sizes = random.choices(SIZES, k=10)
            flow = await gather(map(page.call, sizes), into=total).submit()
            assert await flow.result(timeout=120) == sum(sizes)
            minutes[-1].flows += 1
            await anyio.sleep(0.2)

    print("minute  tasks/s  gap, s  flows  runs  " + "  ".join(f"{name}, MiB" for name in processes))
    async with sustained, anyio.create_task_group() as group:
        for client in (*[run_tasks] * CLIENTS, run_flows):
            group.start_soon(client)
        started = anyio.current_time()
        for number in range(1, count + 1):
            minute = minutes[-1]
            while anyio.current_time() < started + 60 * number:
                await anyio.sleep_until(min(anyio.current_time() + 1, started + 60 * number))
                for name, read in processes.items():
                    minute.memory_mib[name] = max(minute.memory_mib.get(name, 0), read() >> 20)
            minute.ticks = (await anyio.Path(ticks).stat()).st_size - sum(past.ticks for past in minutes)
            minute.gap_s = max(minute.gap_s, time.monotonic() - last_finished)
            memory = "  ".join(f"{mib:>{len(name) + 5}}" for name, mib in minute.memory_mib.items())
            row = f"{number:>6}  {minute.tasks / 60:>7,.0f}  {minute.gap_s:>6.1f}  {minute.flows:>5}  {minute.ticks:>4}"
            print(f"{row}  {memory}", flush=True)
            minutes.append(Minute())
        group.cancel_scope.cancel()
    return minutes[:count]


def violations(minutes: list[Minute]) -> Iterator[str]:
    for number, minute in enumerate(minutes, 1):
        if minute.gap_s > STALL_S:
            yield f"minute {number}: no task finished for {minute.gap_s:.0f} s"
        if not minute.flows or minute.ticks < 0.8 * 60 / TICK_S:
            yield f"minute {number}: only {minute.flows} flows and {minute.ticks} scheduled runs finished"
        if minute.memory_mib.get("up", 0) >= MAX_UP_MIB:
            yield f"minute {number}: `fogactors up` used {minute.memory_mib['up']} MiB"
    reference = minutes[:REFERENCE_MINUTE][-1]
    last = minutes[-1]
    if last.tasks < 0.8 * reference.tasks:
        yield f"throughput fell from {reference.tasks / 60:,.0f} to {last.tasks / 60:,.0f} tasks/s"
    for name, mib in last.memory_mib.items():
        earlier = max(past.memory_mib[name] for past in minutes[:REFERENCE_MINUTE])
        if mib > MAX_GROWTH * earlier:
            yield f"{name} grew from {earlier} to {mib} MiB"


def start_on_redis(stack: ExitStack, folder: Path) -> dict[str, ReadMemory]:
    for setting, service in (("BUS__URL", "AMQP"), ("BUS__MANAGEMENT_URL", "MANAGEMENT"), ("STORE__URL", "REDIS")):
        os.environ[f"FOGACTORS_{setting}"] = os.environ[f"FOGACTORS_TEST_{service}_URL"]
    server = stack.enter_context(redis.Redis.from_url(os.environ["FOGACTORS_STORE__URL"]))
    server.config_set("maxmemory", "128mb")
    subprocess.run([sys.executable, "-m", "fogactors", "topology", "apply"], check=True, capture_output=True)
    return {
        "redis": lambda: server.info("memory")["used_memory_rss"],
        "reaper": stack.enter_context(running(folder / "reaper.log", "run", "dlq-reaper")),
        "worker": stack.enter_context(
            running(folder / "worker.log", "worker", "sustained:sustained", "--concurrency", "100")
        ),
    }


def start_on_up(stack: ExitStack, folder: Path) -> dict[str, ReadMemory]:
    os.environ.update(FOGACTORS_RUNTIME_DIR=str(folder), FOGACTORS_CONSOLE__PORT="0")
    return {
        "up": stack.enter_context(
            running(folder / "up.log", "up", "sustained:sustained", "--data", str(folder / "data"))
        )
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("store", choices=("redis", "up"))
    parser.add_argument("--minutes", type=int, default=20)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        ticks = folder / "ticks"
        ticks.touch()
        os.environ["SUSTAINED_TICKS"] = str(ticks)
        processes = (start_on_redis if options.store == "redis" else start_on_up)(stack, folder)
        processes["client"] = lambda: psutil.Process().memory_info().rss
        minutes = anyio.run(measure, options.minutes, processes, ticks, backend_options={"use_uvloop": True})
        status = subprocess.run([sys.executable, "-m", "fogactors", "status"], capture_output=True, text=True)
    print(*(line for line in status.stdout.splitlines() if line.startswith("memory")))
    problems = list(violations(minutes))
    print("\n".join(problems) or "passed")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
