"""Test that the demo loses no task and records each result once when an executor and the broker get SIGKILL."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import redis.asyncio

from fogactors.wire import decode
from fogactors.wire.messages import PRIORITIES, TaskResult
from fogactors.wire.topology import task_queue
from tests.services.releases import version_here
from tests.support.fog import Command, Fog, Services, connected
from tests.support.own import Own
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

FILES = 600
TASKS = 3 * FILES
JOB_S = 180.0


@pytest.fixture(scope="module")
def own():
    with Own.open(version_here()) as own:
        yield own


@pytest.fixture
def fog(own, tmp_path):
    fog = Fog(Services("", ""), tmp_path)
    yield fog
    fog.clean_up()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Create enough modules of all three priorities to keep a small machine busy for about 20 s."""
    folder, rng = tmp_path / "modules", random.Random(1)
    folder.mkdir()
    for number in range(FILES):
        lines = (
            f"def function_{n}(a, b={rng.random()}):\n    return a * {rng.random()} + b"
            for n in range(rng.choice((20, 400, 800)))
        )
        (folder / f"module_{number}.py").write_text("\n\n\n".join(lines) + "\n")
    return folder


async def test_executor_and_broker_kills_cause_no_loss_or_duplicates(own, fog, folder, tmp_path, record_property):
    out = tmp_path / "rows"
    urls = ("--amqp", own.broker.amqp_url, "--redis", own.redis.url)
    demo = fog.start("demo", str(folder), *urls, "--out", str(out), "--no-faults", "--json")
    done = share_done(out)
    await eventually(lambda: done() > 0.2 or demo.process.poll() is not None, f"a fifth of the work of {demo}", JOB_S)
    assert demo.process.poll() is None, str(demo)
    [victim] = executors(demo, "heavy")
    await eventually(lambda: busy(own, "heavy"), "deliveries to it without an ack")
    victim.kill()
    executor_killed_at = done()
    await eventually(
        lambda: [each.pid for each in executors(demo, "heavy")] not in ([], [victim.pid]), "its replacement"
    )

    await eventually(lambda: done() > max(0.45, executor_killed_at + 0.1), "more of the work", JOB_S)
    await eventually(lambda: busy(own, "heavy"), "deliveries without an ack")
    await own.broker.kill9()
    broker_killed_at = done()
    boot = await own.broker.restart()
    assert 0.2 < executor_killed_at < broker_killed_at < 0.8

    ended = await demo.wait(JOB_S)
    assert ended.code == 0, str(demo)
    report = json.loads(ended.out)
    assert (report["tasks"], report["verified"], report["lost"]) == (TASKS, TASKS, 0)
    rows = [json.loads(line) for line in out.read_text().splitlines()]
    assert len({(row["path"], row["kind"]) for row in rows}) == len(rows) == TASKS
    await each_recorded_once(own)
    record_property("killed_at", (round(executor_killed_at, 2), round(broker_killed_at, 2)))
    record_property("again", sum(row["attempts"] > 1 for row in rows))
    record_property("seconds", (report["seconds"], round(boot.port_open_s, 1)))


def share_done(out: Path) -> Callable[[], float]:
    """Return a function that gives the fraction of tasks that have an output row."""
    return lambda: out.read_bytes().count(b"\n") / TASKS if out.exists() else 0.0


def executors(demo: Command, tier: str) -> list[psutil.Process]:
    """Return the processes that the demo has started for a tier, without the processes that they have forked."""
    found: list[psutil.Process] = []
    for child in demo.children():
        with suppress(psutil.NoSuchProcess):
            if child.ppid() == demo.process.pid and f"--tier {tier}" in " ".join(child.cmdline()):
                found.append(child)
    return found


async def busy(own: Own, tier: str) -> bool:
    """Return whether the tier has queued tasks, which implies that it holds as many unacked tasks as it can."""
    async with connected(own.services) as bus:
        return any([(await bus.inspect(task_queue(priority, tier))).ready for priority in PRIORITIES])


async def each_recorded_once(own: Own) -> None:
    """Check that each task has one record and one feed notification, which is sent whenever a record is written."""
    async with redis.asyncio.from_url(own.redis.url) as client:
        keys = [key async for key in client.scan_iter("fog:result:*", count=1000)]
    assert len(keys) == TASKS
    ids: list[str] = []
    async with connected(own.services) as bus:
        for queue in ("results.success", "results.failed"):
            ready = len(ids) + (await bus.inspect(queue)).ready
            await bus.consume(
                queue, lambda delivery: ids.append(decode(delivery.body, TaskResult).task_id), prefetch=10_000
            )
            await eventually(lambda ready=ready: len(ids) == ready, f"{ready} notices, there are {len(ids)}")
    assert len(ids) == len(set(ids))
    assert {f"fog:result:{id_}".encode() for id_ in ids} <= set(keys)
