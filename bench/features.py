"""Measure what each feature costs per task, and compare flows with Celery's.

    make bench BENCH=features [ARGS="--rounds 5"]

The benchmark sets `appendfsync always` and `maxmemory 512mb` on the test Redis, and deletes its data.

The first table runs 3,000 no-op tasks from 100 concurrent callers on one worker process. Concurrent requests share
round trips and disk writes, so a task costs more at a lower load. The Redis commands include those that scripts run.
The ceiling is the rate at which the feature alone would use all of the one core on which Redis runs scripts.

In the second table, a synchronous client submits flows one at a time, and both workers use their default options.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import anyio
import psutil
import redis
from actors import REDIS_CONFIG, server
from compare import DEADLINE_S, HERE, THEIR_PYTHON, Rival, apply_topology, cpu_s, empty_store, environment, worker
from rivals.features_app import app, plain, stepped, unique

from fogactors import Handle, chain, gather

TASKS = 3000
CONCURRENCY = 100
CHAIN_STEPS = 3
WORKER_START_S = 4.0
WORKER = ("-m", "fogactors", "worker", "features_app:app")
REAPER = ("-m", "fogactors", "run", "dlq-reaper")
CELERY = ("-m", "celery", "-A", "features_app", "worker", "-l", "ERROR", "--without-mingle", "--without-gossip")

Figures = dict[str, float]

_unused_numbers = itertools.count()


async def run_all(submit: Callable[[int], Awaitable[Handle[Any]]], count: int) -> None:
    """Submit from concurrent callers, and then wait for all results."""
    numbers = itertools.islice(_unused_numbers, count)

    async def caller() -> list[Handle[Any]]:
        return [await submit(number) for number in numbers]

    batches = await asyncio.gather(*(caller() for _ in range(CONCURRENCY)))
    await app.results([handle for batch in batches for handle in batch], timeout=DEADLINE_S)


async def run_gather(count: int) -> None:
    handle = await gather(map(plain.call, range(count))).submit()
    await handle.result(timeout=DEADLINE_S)


def submit_with_key(number: int) -> Awaitable[Handle[int]]:
    return plain.options(idempotency_key=f"order-{number}").submit(number)


def submit_chain(number: int) -> Awaitable[Handle[int]]:
    return chain(plain.call(number), *[plain] * (CHAIN_STEPS - 1)).submit()


FEATURES: dict[str, Callable[[int], Awaitable[None]]] = {
    "Plain": lambda count: run_all(plain.submit, count),
    "Idempotency key": lambda count: run_all(submit_with_key, count),
    "One step": lambda count: run_all(stepped.submit, count),
    "Gather member": run_gather,
    "`unique`": lambda count: run_all(unique.submit, count),
    "Chain member": lambda count: run_all(submit_chain, count // CHAIN_STEPS),
}


async def measure_costs(store: redis.Redis, processes: dict[str, psutil.Process]) -> dict[str, Figures]:
    """Return the CPU microseconds of each process, and the number of Redis commands, per task of each feature."""

    def read_counters() -> Figures:
        commands = store.info("stats")["total_commands_processed"]
        return {name: cpu_s(process) * 1e6 for name, process in processes.items()} | {"commands": commands}

    costs: dict[str, Figures] = {}
    async with app:
        for feature, run in FEATURES.items():
            await run(CONCURRENCY)  # Load the scripts, and open the connections.
            before = read_counters()
            await run(TASKS)
            costs[feature] = {name: (value - before[name]) / TASKS for name, value in read_counters().items()}
    return costs


def costs_round(store: redis.Redis, variables: dict[str, str]) -> dict[str, Figures]:
    command = (*WORKER, "--processes", "1", "--concurrency", str(CONCURRENCY))
    with worker(Rival("fogactors", "", command, "", 0), variables) as process:
        processes = {"worker": process, "redis": server(variables["BENCH_REDIS"])}
        return anyio.run(measure_costs, store, processes, backend_options={"use_uvloop": True})


def flows_round(variables: dict[str, str]) -> dict[str, Figures]:
    """Return the members per second of each library, by the shape of the flow."""
    rates: dict[str, Figures] = {}
    for library, command in {"fogactors": WORKER, "celery": CELERY}.items():
        with_library = variables | {"BENCH_LIBRARY": library}
        with worker(Rival(library, "", command, "", 0, program=str(THEIR_PYTHON)), with_library):
            time.sleep(WORKER_START_S)
            print(f"Running the flows of {library}", file=sys.stderr)
            client = [THEIR_PYTHON, "features_app.py"]
            output = subprocess.check_output(client, cwd=HERE / "rivals", env=with_library, timeout=DEADLINE_S)
        for shape, rate in json.loads(output).items():
            rates.setdefault(shape, {})[library] = rate
    return rates


def medians(rounds: Sequence[dict[str, Figures]]) -> dict[str, Figures]:
    return {
        row: {column: statistics.median(figures[row][column] for figures in rounds) for column in columns}
        for row, columns in rounds[0].items()
    }


def costs_table(costs: dict[str, Figures]) -> str:
    lines = [
        "| Per task | Worker CPU (µs) | Redis CPU (µs) | Redis commands | Ceiling (tasks/s) |",
        "|---|---:|---:|---:|---:|",
    ]
    for feature, cost in costs.items():
        ceiling = round(1e6 / cost["redis"], -2)
        lines.append(
            f"| {feature} | {cost['worker']:,.0f} | {cost['redis']:,.0f} | {cost['commands']:.0f} | {ceiling:,.0f} |"
        )
    return "\n".join(lines)


def flows_table(rates: dict[str, Figures]) -> str:
    lines = ["| Members per second | fogactors | Celery, quorum queue |", "|---|---:|---:|"]
    lines += [f"| {shape} | {rate['fogactors']:,.0f} | {rate['celery']:,.0f} |" for shape, rate in rates.items()]
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="report the medians of this many runs (default: 3)")
    options = parser.parse_args()
    variables = environment()
    os.environ.update(variables)
    apply_topology()

    with redis.Redis.from_url(variables["BENCH_REDIS"], decode_responses=True) as store:
        original = store.config_get(*REDIS_CONFIG)
        try:
            empty_store(store)
            for name, value in REDIS_CONFIG.items():
                store.config_set(name, value)
            with worker(Rival("fogactors", "", REAPER, "", 0), variables):
                costs = medians([costs_round(store, variables) for _ in range(options.rounds)])
                print(costs_table(costs), end="\n\n", flush=True)
                rates = medians([flows_round(variables) for _ in range(options.rounds)])
                print(flows_table(rates))
        finally:
            empty_store(store)
            for name, value in original.items():
                store.config_set(name, value)


if __name__ == "__main__":
    main()
