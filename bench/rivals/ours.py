"""A fogactors service like the one in the tutorial. Each result is stored before its task is acknowledged."""

import asyncio
import sys

from fogactors import Service

bench = Service("bench")


@bench.task
async def noop() -> None: ...


async def submit(count: int) -> None:
    async with bench:
        await bench.submit_many(noop.call() for _ in range(count))


if __name__ == "__main__":
    asyncio.run(submit(int(sys.argv[1])))
