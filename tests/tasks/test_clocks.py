"""Test that delays, deadlines, retries and calls tolerate clocks that are off by an hour or by 50 years."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Awaitable
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import anyio
import msgspec
import pytest

from fogactors import RPCClient, TaskQueue
from fogactors.errors import CallTimeout, TaskExpired
from tests.support.errors import raises
from tests.support.fog import DEADLINE_S, Fog, Services, submitting
from tests.support.polling import eventually
from tests.tasks import clock_process

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
SKEWS = ("+1h", "-56y")
RIGHT_S = 2.0
"""Timing tolerance for delays, deadlines and calls."""


def start_machine(services: Services, name: str) -> subprocess.Popen[bytes]:
    words = ("-m", clock_process.__name__, services.amqp_url, services.redis_url, name)
    return subprocess.Popen([sys.executable, *words], cwd=ROOT, stdout=subprocess.PIPE)


def end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.communicate()


class Times:
    """Requested and measured durations."""

    def __init__(self) -> None:
        self.all: list[tuple[float, float]] = []

    async def take(self, requested_s: float, wait: Awaitable[object]) -> None:
        began = time.monotonic()
        await wait
        self.all.append((requested_s, time.monotonic() - began))

    def check(self) -> None:
        # Undelayed operations measure the machine's load. A retry or delay makes three trips to the broker.
        busy_s = max(duration_s for requested_s, duration_s in self.all if requested_s == 0)
        for requested_s, duration_s in self.all:
            assert requested_s - RIGHT_S <= duration_s <= requested_s + 3 * busy_s + RIGHT_S, self.all


@pytest.mark.also_up
async def test_task_timing_is_unaffected_by_clock_skew(fog: Fog, skewed):
    executors = []
    for skew in SKEWS:
        with skewed(skew):
            words = ("run", "tier-executor", "--tier", "light", "-i", fog.module)
            executors.append(fog.start(*words, NODE__NAME=f"node{skew[1:]}"))
    await fog.role("dlq-reaper")  # It records the results of tasks that finish while the store is slow.
    for executor in executors:
        await executor.line(" is up ")
    times = Times()
    async with submitting(fog.services) as submitter, anyio.create_task_group() as group:

        async def result(name: str, args: object, **wishes: float) -> None:
            raw = msgspec.Raw(msgspec.json.encode(args))
            await (await submitter.submit_raw(f"{fog.module}.{name}", raw, **wishes)).result(timeout=DEADLINE_S)

        async def expires() -> None:
            with raises(TaskExpired, "clock"):
                await result("add", {"a": 1}, deadline_s=-RIGHT_S)

        for number in range(4):  # so that both nodes receive tasks
            group.start_soon(times.take, 0, result("add", {"a": 1}, deadline_s=DEADLINE_S))
            group.start_soon(times.take, 3, result("add", {"a": 1}, delay_s=3))
            group.start_soon(times.take, 1, result("twice", {"mark": str(fog.folder / f"{number}")}, max_attempts=2))
            group.start_soon(times.take, 0, expires())
    times.check()
    beats = msgspec.json.decode((await fog.run("nodes", "--json")).out)
    skews = {beat["node"]: beat["clock_skew_s"] for beat in beats}
    assert skews["node1h"] == pytest.approx(3600, abs=RIGHT_S)
    assert skews["node56y"] < -50 * 365 * 24 * 3600
    for executor in executors:
        assert len(executor.logged("ClockSkewed")) == 1


async def test_task_queues_and_calls_tolerate_clock_skew_without_store(services: Services, skewed, tmp_path: Path):
    name, times = f"t{uuid4().hex[:8]}", Times()
    with ExitStack() as machines:
        for skew in SKEWS:
            with skewed(skew):
                machine = start_machine(services, name)
            machines.callback(end, machine)
            assert await anyio.to_thread.run_sync(machine.stdout.readline) == b"up\n"
        async with (
            TaskQueue(services.amqp_url, f"{name}.kept", store=services.redis_url) as kept,
            TaskQueue(services.amqp_url, f"{name}.plain") as plain,
            RPCClient(services.amqp_url) as client,
            anyio.create_task_group() as group,
        ):

            async def runs(queue: TaskQueue, kind: str, **wishes: float) -> None:
                mark = tmp_path / uuid4().hex
                await queue.submit(kind, str(mark), **wishes)
                await eventually(mark.exists, f"{kind} of {queue} with {wishes} has run")

            async def gives_up() -> None:
                with pytest.raises(CallTimeout):
                    await client.call(f"{name}.rpc", DEADLINE_S, timeout=1)

            for _ in range(4):
                for queue in (kept, plain):
                    group.start_soon(times.take, 0, runs(queue, "once", deadline=DEADLINE_S))
                    group.start_soon(times.take, 3, runs(queue, "once", delay=3))
                    group.start_soon(times.take, 1, runs(queue, "twice"))
                group.start_soon(times.take, 0, client.call(f"{name}.rpc", 0.0, timeout=DEADLINE_S))
                group.start_soon(times.take, 1, gives_up())
    times.check()
