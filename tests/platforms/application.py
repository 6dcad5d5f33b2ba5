"""The application that the platform tests run.

`main` runs one of its clients, and prints the result.
"""

import asyncio
import json
import os
import platform
import sys
from pathlib import Path

from fogactors import Durable, Service

service = Service("platform")
STOP = Path("/tmp/stop")


@service.task(result_ttl=3600)
async def work() -> str:
    await asyncio.sleep(1)  # Several tasks are therefore running when a worker stops.
    return os.environ.get("RELEASE", "")


@service.task
async def machine() -> str:
    return platform.machine()


@service.task(process=True, memory_mb=400)
def machine_of_child() -> str:
    return platform.machine()


@service.actor
class Counter(Durable):
    count: int = 0

    async def add(self) -> int:
        self.count += 1
        return self.count


async def load() -> dict[str, int]:
    """Return the number of tasks that each release ran. Raise an exception if a confirmed task has no result."""
    handles = []
    while not STOP.exists():  # noqa: ASYNC240 - the file is in memory
        handles.append(await work.submit())
        await asyncio.sleep(0.2)
    releases = await service.results(handles, timeout=180)
    return {release: releases.count(release) for release in releases}


async def smoke() -> list[object]:
    results: list[object] = [await (await task.submit()).result(timeout=600) for task in (machine, machine_of_child)]
    return [*results, await Counter.ref("one").ask(Counter.add), await Counter.ref("one").ask(Counter.add)]


async def main(name: str) -> None:
    async with service:
        sys.stdout.write(json.dumps(await {"load": load, "smoke": smoke}[name]()))
