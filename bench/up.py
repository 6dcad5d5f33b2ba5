"""Measure `fogactors up` with a separate worker process, on one machine without RabbitMQ or Redis.

The benchmark takes about a minute, or several minutes with a million queued tasks:

    .venv/bin/python bench/up.py [--json] [--tasks 30000] [--queued 1000000]

* submit to result: The median latency when tasks are submitted one at a time.
* tasks/s: The throughput from the first submission to the last result, with `submit_many` and a concurrency of 100.
* memory: The memory usage of `fogactors up` after those tasks.
* queued: The memory usage of `fogactors up` with that many queued tasks, and its restart time after `kill -9`.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import anyio
import psutil

HERE = Path(__file__).parent / "rivals"
sys.path.insert(0, str(HERE))

WAYS = {
    "--memory": ("--memory",),
    "--sync normal": ("--data", "{data}", "--sync", "normal"),
    "--sync full": ("--data", "{data}"),
}
IN_MEMORY = 9_000
"""The number of tasks to use in memory mode. Without a journal, a tier's queue holds at most 10,000 tasks."""
CALLS = 200
AT_ONCE = 20_000


@contextmanager
def running(*words: str, until: str) -> Iterator[psutil.Process]:
    """Run a fogactors command, and wait until a line on its standard error contains `until`."""
    process = subprocess.Popen([sys.executable, "-m", "fogactors", *words], cwd=HERE, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    try:
        for line in process.stderr:
            if until in line:
                break
        yield psutil.Process(process.pid)
    finally:
        process.terminate()
        process.communicate(timeout=30)


def memory_mib(process: psutil.Process) -> int:
    return round(process.memory_info().rss / 2**20)


async def measure(tasks: int) -> tuple[float, float]:
    """Return the median latency from submission to result in milliseconds, and the tasks per second."""
    from ours import bench, noop

    async with bench:
        waits: list[float] = []
        for _ in range(CALLS):
            began = time.perf_counter()
            await (await noop.submit()).result(timeout=30)
            waits.append(time.perf_counter() - began)
        began = time.perf_counter()
        handles = await bench.submit_many(noop.call() for _ in range(tasks))
        for handle in handles[-100:]:
            await handle.result(timeout=60)
        return statistics.median(waits) * 1000, tasks / (time.perf_counter() - began)


async def submit(tasks: int) -> None:
    from ours import bench, noop

    async with bench:
        for start in range(0, tasks, AT_ONCE):
            await bench.submit_many(noop.call() for _ in range(min(AT_ONCE, tasks - start)))


def flow(tasks: int) -> dict[str, dict[str, float]]:
    """Benchmark each configuration in `WAYS` with a worker."""
    rows: dict[str, dict[str, float]] = {}
    for way, words in WAYS.items():
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            os.environ["FOGACTORS_RUNTIME_DIR"] = folder
            given = [word.format(data=f"{folder}/data") for word in words]
            up = stack.enter_context(running("up", *given, until="the server is up"))
            stack.enter_context(running("worker", "ours:bench", "--concurrency", "100", until="is up"))
            count = min(tasks, IN_MEMORY) if way == "--memory" else tasks
            p50_ms, per_s = anyio.run(measure, count, backend_options={"use_uvloop": True})
            rows[way] = {"p50_ms": round(p50_ms, 2), "per_s": round(per_s), "memory_mib": memory_mib(up)}
    return rows


def queued(tasks: int) -> dict[str, float]:
    """Measure memory usage and restart time with `tasks` queued tasks and no worker."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["FOGACTORS_RUNTIME_DIR"] = folder
        words = ("up", "--data", f"{folder}/data", "--sync", "normal")
        with running(*words, until="the server is up") as up:
            with running("worker", "ours:bench", until="is up"):
                pass  # `fogactors up` accepts a service's tasks only after one of its workers has connected.
            anyio.run(submit, tasks, backend_options={"use_uvloop": True})
            used = memory_mib(up)
            up.kill()
        began = time.perf_counter()
        with running(*words, until="the server is up"):
            return {"memory_mib": used, "start_s": round(time.perf_counter() - began, 1)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="machine-readable output")
    parser.add_argument("--tasks", type=int, default=30_000, help="for tasks/s")
    parser.add_argument("--queued", type=int, default=0, help="tasks that wait")
    options = parser.parse_args()
    rows = flow(options.tasks)
    waiting = queued(options.queued) if options.queued else None
    if options.json:
        print(json.dumps(rows | ({"queued": waiting} if waiting else {}), indent=2))
        return 0
    print(f"{'':14}  submit to result, ms  tasks/s  memory, MiB")
    for way, row in rows.items():
        print(f"{way:14}  {row['p50_ms']:>20}  {row['per_s']:>7,}  {row['memory_mib']:>11}")
    if waiting:
        print(f"{options.queued:,} queued: {waiting['memory_mib']} MiB, started again in {waiting['start_s']} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
