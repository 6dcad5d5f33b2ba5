"""The sleeping task as a fogactors service with default settings. Each result is stored."""

import asyncio
import json
import sys
import time

import sleeping

from fogactors import Service

service = Service(sleeping.NAME)


@service.task(name="sleep")
async def sleep(key: int, duration_s: float) -> None:
    started = time.monotonic()
    await asyncio.sleep(duration_s / sleeping.SPEED)
    sleeping.record(key, started)


async def submit_job(job) -> None:
    size = {"cpu": job["cpu"], "memory_mb": job["memory_mb"]} if job["memory_mb"] else {}
    await sleep.options(priority=job["priority"], **size).submit(job["key"], job["duration_s"])


async def submit() -> None:
    async with service, asyncio.TaskGroup() as submissions:
        while line := await asyncio.to_thread(sys.stdin.readline):
            for job in json.loads(line):
                submissions.create_task(submit_job(job))


if __name__ == "__main__":
    asyncio.run(submit())
