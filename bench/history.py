"""Measure an executor's overhead for recording the task history. No-op tasks are used as the worst case.

    .venv/bin/python -m tests.services run -- .venv/bin/python bench/history.py [--rounds 30]

Rounds with and without the history alternate, and the result is the median over all pairs, because the machine's speed
varies by more than the overhead.
"""

from __future__ import annotations

import argparse
import gc
import os
from statistics import median, quantiles

import anyio
from bus import NOOP, QUEUE, drain_executor, fill, rivals_at

from fogactors.runtime.boot import GC_AFTER

TASKS = 30_000


async def main(rounds: int) -> None:
    cpu_us: dict[bool, list[float]] = {False: [], True: []}
    async with rivals_at(os.environ["FOGACTORS_TEST_AMQP_URL"], os.environ["FOGACTORS_TEST_REDIS_URL"]) as rivals:
        for number in range(rounds):
            for history in (True, False) if number % 2 else (False, True):
                await fill(rivals, TASKS, NOOP)
                redis = rivals.stores["executor, Redis"]
                figure = await drain_executor(rivals.bus, redis, TASKS, feed=False, history=history)
                cpu_us[history].append(figure.cpu_us)
                await rivals.bus.purge(QUEUE)
    low, middle, high = quantiles(on / off - 1 for off, on in zip(*cpu_us.values(), strict=True))
    print(f"CPU for a task: {median(cpu_us[False]):.1f} us without the history, {median(cpu_us[True]):.1f} us with it")
    print(f"median of {rounds} pairs: {middle:+.1%}; half of them are between {low:+.1%} and {high:+.1%}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=30)
    gc.set_threshold(GC_AFTER)  # Use the same threshold as `fogactors worker`.
    anyio.run(main, parser.parse_args().rounds, backend_options={"use_uvloop": True})
