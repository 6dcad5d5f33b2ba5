"""Measure a large `gather` of no-op tasks, followed by a task that counts their results, on one worker process.

    .venv/bin/python bench/flows.py [10000 100000]                                           # on `fogactors up`
    .venv/bin/python -m tests.services run -- .venv/bin/python bench/flows.py [10000 100000]   # on RabbitMQ and Redis

* submit, result: The seconds from the start until `submit` returns, and until the result is available.
* CPU: The combined CPU seconds of the submitter and the worker. This is less sensitive to other load on the machine.
* submitter, worker, store: The peak memory usage of each process so far, in MiB. The store is Redis or `fogactors up`.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import anyio
import psutil
import redis
from up import running

from fogactors import Results, Service, gather

bench = Service("bench-flows")


@bench.task(name="noop")
async def noop() -> None: ...


@bench.task(name="count")
async def count(results: Results[None]) -> int:
    counted = 0
    async for _ in results:
        counted += 1
    return counted


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) // 1024


def cpu_s(worker: psutil.Process) -> float:
    return time.process_time() + sum(worker.cpu_times()[:2])


def start_services(stack: ExitStack) -> Callable[[], int]:
    """Configure the environment for a broker and a store, and return a function that reads the store's peak memory."""
    store = os.environ.get("FOGACTORS_TEST_REDIS_URL")
    if store:
        os.environ["FOGACTORS_STORE__URL"] = store
        os.environ["FOGACTORS_BUS__URL"] = os.environ["FOGACTORS_TEST_AMQP_URL"]
        os.environ["FOGACTORS_BUS__MANAGEMENT_URL"] = os.environ["FOGACTORS_TEST_MANAGEMENT_URL"]
        subprocess.run([sys.executable, "-m", "fogactors", "topology", "apply"], check=True, stdout=subprocess.DEVNULL)
        stack.enter_context(running("run", "dlq-reaper", until="is up"))
        client = stack.enter_context(redis.Redis.from_url(store))
        return lambda: client.info()["used_memory_peak"] // 2**20
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    os.environ["FOGACTORS_RUNTIME_DIR"] = folder
    os.environ["FOGACTORS_STORE__MEMORY_MB"] = "512"  # The default is too small for the largest gather.
    up = stack.enter_context(running("up", "--data", f"{folder}/data", until="the server is up"))
    return lambda: peak_mib(up.pid)


async def measure(members: int) -> tuple[float, float]:
    async with bench:
        began = time.perf_counter()
        handle = await gather((noop.call() for _ in range(members)), into=count).submit()
        submit_s = time.perf_counter() - began
        assert await handle.result(timeout=600) == members
        return submit_s, time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("members", type=int, nargs="*", default=[10_000, 100_000])
    parser.add_argument("--concurrency", default="100", help="of the worker")
    options = parser.parse_args()
    os.environ["PYTHONPATH"] = str(Path(__file__).parent.resolve())
    with ExitStack() as stack:
        store_mib = start_services(stack)
        worker = stack.enter_context(
            running("worker", "flows:bench", "--concurrency", options.concurrency, until="is up")
        )
        print("  members   submit   result      CPU  submitter   worker    store")
        for members in options.members:
            before_s = cpu_s(worker)
            submit_s, result_s = anyio.run(measure, members, backend_options={"use_uvloop": True})
            memory = f"{peak_mib(os.getpid()):>11}{peak_mib(worker.pid):>9}{store_mib():>9}"
            print(f"{members:>9,}{submit_s:>9.1f}{result_s:>9.1f}{cpu_s(worker) - before_s:>9.1f}{memory}", flush=True)


if __name__ == "__main__":
    main()
