"""Compare the per-task cost of `TaskQueue` with the same pattern in plain aio-pika, on RabbitMQ.

The benchmark takes less than a minute:

    .venv/bin/python -m tests.services run -- .venv/bin/python bench/taskqueue.py [--json] [--rounds 5] [--tasks 2000]

To use existing servers, set `FOGACTORS_TEST_AMQP_URL` and run the script directly. The `with store` row also needs
`FOGACTORS_TEST_REDIS_URL`; it shows the cost of recording each result in Redis. To include the cost of replication, use
`tests.services run --replicated`.

All implementations send persistent, mandatory, confirmed tasks through a direct exchange to a quorum queue. They use
JSON and a prefetch of 100, and acknowledge each task after a no-op handler returns. The submitter and the worker run in
one process with separate connections. The aio-pika version does nothing else: it has one queue and no priorities,
retries, dead letters or limits.

The implementations alternate within a run, and the results are medians over all rounds, because the speed of a shared
machine varies more than the implementations do.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import secrets
import statistics
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial

import aio_pika
import anyio
from compare import apply_topology

from fogactors import QueueTask, TaskQueue
from fogactors.runtime.boot import GC_AFTER
from fogactors.wire.work import work_topology

CONCURRENCY = 100
PREFETCH = 100
DEADLINE_S = 60.0
PLAIN = "aio-pika"
OURS = "fogactors"
STORED = "with store"

Run = Callable[[int], Awaitable[None]]
"""A function that submits one task and returns once the broker has confirmed it."""


class Done:
    """A counter of handled tasks. A task can be handled before the call that submitted it returns."""

    def __init__(self) -> None:
        self.count = 0
        self._wanted = 0
        self._reached = asyncio.Event()

    def add(self) -> None:
        self.count += 1
        if self.count >= self._wanted:
            self._reached.set()

    async def reach(self, count: int) -> None:
        self._wanted = count
        self._reached = asyncio.Event()
        if self.count < count:
            await self._reached.wait()


@dataclass(frozen=True)
class Rival:
    submit: Run
    done: Done


@dataclass(frozen=True)
class Figure:
    """A measurement of tasks submitted and handled per second at `CONCURRENCY`, and of the CPU time per task."""

    per_s: float
    cpu_us: float


# -- implementations


@asynccontextmanager
async def ours(url: str, store: str | None) -> AsyncGenerator[Rival]:
    name = f"bench-{secrets.token_hex(3)}"
    done = Done()
    async with TaskQueue(url, name, store=store) as worker, TaskQueue(url, name, store=store) as queue:

        @worker.handler("t")
        async def handle(task: QueueTask[int]) -> int:
            done.add()
            return task.data

        await worker.start(concurrency=PREFETCH)

        async def submit(number: int) -> None:
            await queue.submit("t", number)

        yield Rival(submit, done)
        await worker.stop()
        for declared in work_topology(name).queues:
            await queue.session.bus.delete(declared.name)


@asynccontextmanager
async def plain(url: str) -> AsyncGenerator[Rival]:
    name = f"work.bench-{secrets.token_hex(3)}"
    done = Done()
    async with await aio_pika.connect(url) as working, await aio_pika.connect(url) as submitting:
        channel = await working.channel()
        await channel.set_qos(prefetch_count=PREFETCH)
        exchange = await channel.declare_exchange("tasks.direct", durable=True)
        queue = await channel.declare_queue(name, durable=True, arguments={"x-queue-type": "quorum"})
        await queue.bind(exchange, name)

        async def handle(message: aio_pika.abc.AbstractIncomingMessage) -> None:
            assert json.loads(message.body)["data"] >= 0
            done.add()
            await message.ack()

        await queue.consume(handle)
        ways = await (await submitting.channel()).get_exchange("tasks.direct", ensure=False)

        async def submit(number: int) -> None:
            task = aio_pika.Message(
                json.dumps({"id": secrets.token_hex(8), "type": "t", "data": number}).encode(),
                content_type="application/json",
                type="task",
                delivery_mode=aio_pika.DeliveryMode.PERSISTENT,
            )
            await ways.publish(task, name, mandatory=True)

        yield Rival(submit, done)
        await queue.delete(if_unused=False, if_empty=False)


# -- running the benchmark


async def one_by_one(rivals: dict[str, Rival], tasks: int) -> dict[str, float]:
    """Return the median time from submitting a task until it is confirmed and handled, in milliseconds.

    Tasks run sequentially, and the implementations alternate after each task.
    """
    took: dict[str, list[float]] = {who: [] for who in rivals}
    gc.collect()
    for number in range(tasks):
        for who, rival in rivals.items():
            began = time.perf_counter()
            wanted = rival.done.count + 1
            await rival.submit(number)
            await rival.done.reach(wanted)
            took[who].append(time.perf_counter() - began)
    return {who: statistics.median(durations) * 1000 for who, durations in took.items()}


async def at_once(rival: Rival, tasks: int) -> Figure:
    gc.collect()
    left = iter(range(tasks))
    wanted = rival.done.count + tasks

    async def submitter() -> None:
        for number in left:
            await rival.submit(number)

    wall = time.perf_counter()
    cpu = time.process_time()
    async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as group:
        for _ in range(CONCURRENCY):
            group.create_task(submitter())
        group.create_task(rival.done.reach(wanted))
    wall = time.perf_counter() - wall
    cpu = time.process_time() - cpu
    return Figure(tasks / wall, cpu / tasks * 1e6)


async def bench(url: str, store: str | None, rounds: int, tasks: int) -> dict[str, dict[str, float]]:
    apply_topology()
    makers = {PLAIN: partial(plain, url), OURS: partial(ours, url, None)}
    if store:
        makers[STORED] = partial(ours, url, store)
    figures: dict[str, list[Figure]] = {who: [] for who in makers}
    async with AsyncExitStack() as stack:
        rivals = {who: await stack.enter_async_context(make()) for who, make in makers.items()}
        await one_by_one(rivals, 20)
        p50 = await one_by_one(rivals, tasks // 4)
        for turn in range(rounds):
            for who in rivals if turn % 2 else reversed(rivals):
                figures[who].append(await at_once(rivals[who], tasks))
    rows: dict[str, dict[str, float]] = {
        who: {
            "p50_ms": round(p50[who], 2),
            "per_s": round(statistics.median(figure.per_s for figure in figures[who])),
            "cpu_us": round(statistics.median(figure.cpu_us for figure in figures[who])),
        }
        for who in rivals
    }
    pairs = list(zip(figures[OURS], figures[PLAIN], strict=True))
    rows["ratio"] = {
        "p50": round(p50[PLAIN] / p50[OURS], 2),
        "per_s": round(statistics.median(our.per_s / theirs.per_s for our, theirs in pairs), 2),
        "cpu": round(statistics.median(theirs.cpu_us / our.cpu_us for our, theirs in pairs), 2),
    }
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="machine-readable output")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of which the median is taken")
    parser.add_argument("--tasks", type=int, default=2000, help="tasks of one round")
    options = parser.parse_args()
    url = os.environ.get("FOGACTORS_TEST_AMQP_URL")
    if not url:
        print("no broker: python -m tests.services run -- python bench/taskqueue.py", file=sys.stderr)
        return 0
    gc.set_threshold(GC_AFTER)  # Use the same threshold as `fogactors worker`.
    rows = anyio.run(
        bench,
        url,
        os.environ.get("FOGACTORS_TEST_SENTINEL_URL") or os.environ.get("FOGACTORS_TEST_REDIS_URL"),
        options.rounds,
        options.tasks,
        backend_options={"use_uvloop": True},
    )
    if options.json:
        print(json.dumps(rows, indent=2))
        return 0
    print(f"{'':10}  p50 ms  tasks/s at {CONCURRENCY}  CPU us/task")
    for who, row in rows.items():
        if who != "ratio":
            print(f"{who:10}  {row['p50_ms']:>6.2f}  {row['per_s']:>14,}  {row['cpu_us']:>11,}")
    ratio = rows["ratio"]
    print(
        f"{OURS} does {ratio['per_s']:.2f} times the tasks of {PLAIN}, its p50 is {1 / ratio['p50']:.2f} times as long"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
