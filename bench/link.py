"""Measure a worker that reaches RabbitMQ and Redis through one simulated link, and compare it with loopback.

    .venv/bin/python -m tests.services run -- .venv/bin/python bench/link.py [--round-trip-ms 100] [--mbit 10]

* start: The seconds from starting the worker process until the result of a queued task. The queues already exist.
* throughput: The tasks per second for a backlog of 50 ms tasks, including the time that the prefetch takes to adapt.
* chain: The median seconds from submitting a chain of three no-op tasks until its result.

The submitter connects to the servers directly, unless `--remote-submitter` is given.

`--idle metered` measures the monthly traffic of an idle worker instead, which takes 12 minutes. It reads the kernel's
TCP counters with `ss` (Linux only), because a proxy sees neither acknowledgments nor keepalives.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

import anyio
import psutil

from fogactors import Service, chain

sys.path.append(str(Path(__file__).parents[1]))
from tests.support.proxy import Link, TcpProxy

TIMEOUT_S = 120
SETTLE_S = 130
IDLE_S = 600
MONTH_S = 30 * 86_400
HEADER_BYTES = 52
"""The size of the IPv4 and TCP headers, including the timestamp option."""

bench = Service("bench-link")


@bench.task(name="increment")
async def increment(number: int) -> int:
    return number + 1


@bench.task(name="wait")
async def wait() -> float:
    await anyio.sleep(0.05)
    return time.time()


async def throughput(tasks: int) -> float:
    handles = await bench.submit_many(wait.call() for _ in range(tasks))
    finished = [await handle.result(timeout=TIMEOUT_S) for handle in handles]
    return (tasks - 1) / (max(finished) - min(finished))


async def chain_s() -> float:
    await anyio.sleep(0.5)  # Let the worker close the previous flow.
    started = time.monotonic()
    handle = await chain(increment.call(0), increment, increment).submit()
    await handle.result(timeout=TIMEOUT_S)
    return time.monotonic() - started


def urls(broker: str, store: str) -> dict[str, str]:
    return {"FOGACTORS_BUS__URL": broker, "FOGACTORS_STORE__URL": store}


async def measure(link: Link, broker_url: str, store_url: str, args: argparse.Namespace) -> tuple[float, float, float]:
    """Return the start time, the throughput and the chain latency of a worker behind `link`."""
    command = [sys.executable, "-m", "fogactors", "worker", "link:bench"]
    command += ["--concurrency", args.concurrency] if args.concurrency else []
    async with TcpProxy.to_url(broker_url, link) as broker, TcpProxy.to_url(store_url, link) as store:
        remote = urls(broker.url, store.url)
        os.environ.update(remote if args.remote_submitter else {})
        env = os.environ | remote | {"FOGACTORS_LOG__LEVEL": "warning"}
        async with bench:
            handle = await increment.submit(0)
            started = time.monotonic()
            async with await anyio.open_process(command, cwd=Path(__file__).parent, env=env, stderr=None) as worker:
                try:
                    await handle.result(timeout=TIMEOUT_S)
                    start_s = time.monotonic() - started
                    latency_s = statistics.median([await chain_s() for _ in range(7)])
                    return start_s, await throughput(args.tasks), latency_s
                finally:
                    worker.terminate()


async def traffic(pid: int) -> int:
    """Return the bytes sent and received, with headers, on the open TCP connections of a process tree."""
    listing = (await anyio.run_process(["ss", "--tcp", "--info", "--processes", "--oneline"])).stdout.decode()
    pids = [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]
    sockets = " ".join(line for line in listing.splitlines() if any(f"pid={pid}," in line for pid in pids))
    payload = sum(map(int, re.findall(r" bytes_(?:sent|received):(\d+)", sockets)))
    return payload + HEADER_BYTES * sum(map(int, re.findall(r" segs_(?:in|out):(\d+)", sockets)))


async def idle_mb(link: str, processes: str) -> float:
    """Return the megabytes per month that a worker with this `[node] link` uses after it has run one task."""
    command = [sys.executable, "-m", "fogactors", "worker", "link:bench", "--processes", processes]
    env = os.environ | {"FOGACTORS_NODE__LINK": link}
    async with bench, await anyio.open_process(command, cwd=Path(__file__).parent, env=env, stderr=None) as worker:
        try:
            await (await increment.submit(0)).result(timeout=TIMEOUT_S)
            await anyio.sleep(SETTLE_S)
            before = await traffic(worker.pid)
            await anyio.sleep(IDLE_S)
            return (await traffic(worker.pid) - before) / IDLE_S * MONTH_S / 1e6
        finally:
            worker.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--round-trip-ms", type=float, default=100)
    parser.add_argument("--mbit", type=float, default=10, help="the bandwidth of each direction, in Mbit/s")
    parser.add_argument("--tasks", type=int, default=2000, help="the size of the backlog")
    parser.add_argument("--concurrency", help="the worker's concurrency; by default, it depends on the machine")
    parser.add_argument("--remote-submitter", action="store_true", help="submit through the link too")
    parser.add_argument("--idle", choices=("metered", "unmetered"), help="measure the idle traffic on such a link")
    parser.add_argument("--processes", default="1", help="the number of worker processes, with --idle")
    args = parser.parse_args()

    servers = os.environ["FOGACTORS_TEST_AMQP_URL"], os.environ["FOGACTORS_TEST_REDIS_URL"]
    os.environ.update(urls(*servers), FOGACTORS_BUS__MANAGEMENT_URL=os.environ["FOGACTORS_TEST_MANAGEMENT_URL"])
    subprocess.run([sys.executable, "-m", "fogactors", "topology", "apply"], check=True, stdout=subprocess.DEVNULL)
    if args.idle:
        print(f"idle traffic: {anyio.run(idle_mb, args.idle, args.processes):.0f} MB a month")
        return
    link = Link(args.round_trip_ms / 1000, args.mbit)
    near, far = (anyio.run(measure, route, *servers, args) for route in (Link(), link))
    print(f"{'':20} {'loopback':>8} {'link':>8}")
    print(f"start (s)            {near[0]:8.2f} {far[0]:8.2f}   {far[0] - near[0]:.1f} s more")
    print(f"throughput (tasks/s) {near[1]:8.0f} {far[1]:8.0f}   {far[1] / near[1]:.0%} of loopback")
    print(f"chain (s)            {near[2]:8.2f} {far[2]:8.2f}   {far[2] / link.round_trip_s:.1f} round trips")


if __name__ == "__main__":
    main()
