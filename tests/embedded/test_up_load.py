"""Test `fogactors up` with many calls and delayed tasks. Tests marked `also_up` cover the other required behaviors."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from fogactors.features.messaging import RPCClient, RPCServer
from fogactors.runtime.instance import Instance, running_instance
from tests.cli.test_cli import start, wait_line
from tests.support.fog import Services, submitting
from tests.support.worker_tasks import nap
from tests.tasks.test_delays import DAY_S, all_on_time, submit_many, submit_short

pytestmark = [pytest.mark.system, pytest.mark.asyncio, pytest.mark.slow]

GROWTH_MB = 20


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Instance]:
    process = start("up", "--data", str(tmp_path / "data"), "-i", nap.module)
    try:
        wait_line(process, "the server is up")
        found = running_instance(tmp_path / "data/up.json")
        assert found is not None
        yield found
    finally:
        process.kill()
        process.communicate()


async def test_hundred_calls_run_concurrently(up: Instance):
    everyone = asyncio.Barrier(100)
    async with RPCServer(up.url, "meet", concurrency=100) as server, RPCClient(up.url) as client:

        @server.handler
        async def meet(number: int) -> int:
            await everyone.wait()
            return number

        await server.start()
        assert await asyncio.gather(*(client.call("meet", number) for number in range(100))) == list(range(100))


async def test_many_delayed_tasks_stay_on_disk_without_blocking_short_delays(up: Instance):
    rng, memory = random.Random(8), psutil.Process(up.pid).memory_info
    async with submitting(Services(up.url, "", up.url)) as submitter:
        await all_on_time(await submit_short(submitter, 1.0), 1.0)  # warms up imports and connections
        before = memory().rss
        await submit_many(submitter, [rng.uniform(1, DAY_S) for _ in range(10_000)])
        await all_on_time(await submit_short(submitter, 1.0), 1.0)
        assert (memory().rss - before) / 2**20 < GROWTH_MB
