"""Test limits that are shared by workers in separate processes."""

# ruff: noqa: T201 - seeds and measurements

from __future__ import annotations

import json
import random
import time
from itertools import accumulate, pairwise

import anyio
import pytest
import redis

from fogactors.wire.work import backup_queue
from tests.service.test_processes import Application, dead_letters, fog
from tests.support.fog import Command, Fog, connected
from tests.support.polling import eventually

__all__ = ["fog"]

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.also_up]

LEASE_S = 3.0

TASKS = """

import os
import time

import anyio


def note(what, number):
    with open("runs.txt", "a") as file:
        file.write(f"{what} {time.monotonic()} {os.getpid()} {number}\\n")


@service.task(LIMIT)
async def limited(number: int, seconds: float = 0.0) -> None:
    note("start", number)
    try:
        await anyio.sleep(seconds)
    finally:
        note("end", number)
"""


class Limited:
    """A service with one limited task, which records when it starts and finishes."""

    def __init__(self, fog: Fog, limit: str) -> None:
        self._fog = fog
        self._app = Application(fog, TASKS.replace("LIMIT", limit))
        self._runs = fog.folder / "runs.txt"
        self._runs.touch()
        self.code = self._app.load()

    def start_worker(self) -> Command:
        return self._fog.start("worker", f"{self._app.module}:service", TASKS__LIMIT_LEASE_S=str(LEASE_S))

    async def workers(self, count: int) -> list[Command]:
        workers = [self.start_worker() for _ in range(count)]
        for worker in workers:
            await worker.line(" is up ")
        return workers

    async def submit(self, count: int, seconds: float = 0.0) -> None:
        async with self.code.service as service:
            await service.submit_many(self.code.limited.call(number, seconds) for number in range(count))

    def noted(self, what: str) -> list[tuple[float, int, int]]:
        """Return the time, process ID and task number of each start or finish."""
        rows = [line.split() for line in self._runs.read_text().split("\n")[:-1]]
        return sorted((float(at), int(pid), int(number)) for kind, at, pid, number in rows if kind == what)

    def running(self, killed: dict[int, float]) -> list[tuple[float, int]]:
        """Return the number of running tasks after each change. `killed` maps process IDs to kill times."""
        starts, ends = self.noted("start"), self.noted("end")
        changes = [(at, 1) for at, _, _ in starts] + [(at, -1) for at, _, _ in ends]
        for pid, at in killed.items():
            changes.append((at, sum(each[1] == pid for each in ends) - sum(each[1] == pid for each in starts)))
        changes.sort()
        return list(zip((at for at, _ in changes), accumulate(by for _, by in changes), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [6, pytest.param(60, marks=pytest.mark.slow)])
async def test_concurrency_limit_holds_while_workers_are_killed(fog: Fog, seconds: int):
    print("seed", seed := random.randrange(2**32))
    rng, app, killed = random.Random(seed), Limited(fog, "at_once=3"), dict[int, float]()
    workers = await app.workers(4)
    await app.submit(1000, 0.5)
    await eventually(lambda: len(app.noted("start")) >= 3, "the first starts")
    end, victims = time.monotonic() + seconds, 0
    while time.monotonic() < end:
        # Every second victim is the worker that most recently started a task, to ensure that permits are lost.
        holders = [each for each in workers if app.noted("start")[-1][1] in each.pids]
        victim = rng.choice(workers if victims % 2 else holders or workers)
        victim.kill9()
        killed |= dict.fromkeys(victim.pids, time.monotonic())
        victims += 1
        workers[workers.index(victim)] = app.start_worker()
        await anyio.sleep(LEASE_S + rng.uniform(1, 2))  # overlapping leases of several victims would add up
    running = app.running(killed)
    full = [(began, ended) for (began, count), (ended, _) in pairwise(running) if count == 3]
    gap_s = max(began - ended for (_, ended), (began, _) in pairwise([*full, (time.monotonic(), 0.0)]))
    print(f"{victims} kills, {len(app.noted('start'))} starts, fewer than 3 for at most {gap_s:.2f} s")
    assert max(count for _, count in running) == 3
    assert await dead_letters(fog.services) == 0
    await eventually(lambda: app.running(killed)[-1][1] == 3, "all permits in use again")
    if seconds == 60:  # the short form must pass on a loaded machine
        assert gap_s < LEASE_S + 2  # the next task may have been requeued to isolate a suspect


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [2, pytest.param(10, marks=pytest.mark.slow)])
async def test_workers_share_rate_limit(fog: Fog, seconds: int):
    app = Limited(fog, "rate='50/s'")
    await app.workers(4 if seconds == 10 else 2)
    await app.submit(100 * seconds)
    await eventually(lambda: len(app.noted("start")) > 55 * seconds, "enough starts")
    starts = [at for at, _, _ in app.noted("start")]
    count = sum(at < starts[0] + seconds for at in starts)
    print(f"{count} starts in {seconds} s")
    assert count <= 50 * seconds + 25  # tests/features/limits/test_limits.py checks the lower bound in virtual time


@pytest.mark.slow
async def test_concurrency_limit_of_one_holds_for_a_large_backlog_of_short_tasks(fog: Fog):
    app = Limited(fog, "at_once=1")
    await app.workers(2)
    await app.submit(10_000)
    with anyio.fail_after(600):
        while len(app.noted("end")) < 10_000:  # noqa: ASYNC110 - reading more often would slow the workers
            await anyio.sleep(2)
    starts = app.noted("start")
    passed = sum(a[2] > b[2] for a, b in pairwise(starts))
    print(f"{starts[-1][0] - starts[0][0]:.1f} s, {passed} out of order")
    assert sorted(number for _, _, number in starts) == list(range(10_000))
    assert max(count for _, count in app.running({})) == 1


async def test_tasks_survive_a_kill_and_the_loss_of_the_store(fog: Fog):
    if fog.services.is_up:
        pytest.skip("the broker and the store of `up` share one journal")
    app = Limited(fog, "at_once=4")
    [worker] = await app.workers(1)
    await app.submit(300, 0.05)
    await eventually(lambda: len(app.noted("start")) >= 20, "the first starts")
    worker.kill9()
    with redis.Redis.from_url(fog.services.environment()["FOGACTORS_STORE__URL"]) as client:
        client.flushdb()
    await app.workers(1)
    await eventually(lambda: len({number for _, _, number in app.noted("end")}) == 300, "all tasks", 120)


async def test_queues_shows_the_largest_keys_and_purge_removes_them_with_their_backups(fog: Fog):
    app = Limited(fog, "rate='1/d', per='number'")
    [worker] = await app.workers(1)
    queue = f"work.{app.code.service.name}"

    async def keys():
        limits = json.loads((await fog.run("queues", queue, "--json")).out)["limits"]
        return [(key["key"], key["waiting"]) for limit in limits for key in limit["keys"]]

    async def is_waiting():
        return await keys() == [("number=7", 4), ("number=8", 1)]

    async with app.code.service as service:
        # Any task of a burst may be the first to reach the store, so exhaust each key's rate limit beforehand.
        await service.results(await service.submit_many(map(app.code.limited.call, (7, 8))), timeout=60)
        handles = await service.submit_many(map(app.code.limited.call, (7, 8, 7, 7, 7)))
        await eventually(is_waiting, "two waiting keys", 60)
        assert "number=7" in (await fog.run("queues")).out
        hidden = await fog.run("queues", CONSOLE__HIDE="number")
        assert "number=(hidden)" in hidden.out

        worker.kill9()
        done = await fog.run("task", "purge", queue, "--yes", "--json")
        assert json.loads(done.out)["cancelled"] == 5
        assert {(await handle.outcome(60)).state for handle in handles} == {"cancelled"}
    assert await keys() == []
    async with connected(fog.services) as bus:
        assert (await bus.inspect(backup_queue(service.name))).ready == 0


@pytest.mark.slow
async def test_unique_submits_create_one_task_until_it_is_cancelled(fog: Fog):
    code = Limited(fog, "unique='args'").code
    async with code.service as service:
        assert len(set(await service.submit_many(code.limited.call(number % 2) for number in range(20)))) == 2
        first = await code.limited.submit(7)
        await first.cancel()
        assert await code.limited.submit(7) != first
