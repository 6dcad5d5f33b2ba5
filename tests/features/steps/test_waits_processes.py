"""Test workflows on real servers, with workers in separate processes."""

# ruff: noqa: T201 - measurements

import asyncio
import random
from collections import Counter
from contextlib import suppress

import anyio
import pytest
import redis

from fogactors import FogError, SignalRejected, TaskFailed
from tests.features.steps.test_waits import waits_for
from tests.service.test_processes import Application, dead_letters
from tests.service.test_processes import fog as configured_fog
from tests.support.errors import raises
from tests.support.fog import Fog
from tests.support.own import Own
from tests.support.polling import eventually

fog = configured_fog

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

WORKFLOW = """

import os

from fogactors import Context, WaitTimeout


def note(what: str, number: int) -> int:
    with open("runs.txt", "a") as file:
        file.write(f"{what} {number}\\n")
    return int.from_bytes(os.urandom(4))


@service.task
async def order(number: int, rest_s: float, timeout_s: float, ctx: Context = Context()) -> tuple[int, int | None]:
    token = await ctx.step("start", note, "start", number)
    # DEPLOY
    doubled = await ctx.run("double", double.call(token))
    assert doubled == 2 * token
    await ctx.sleep("rest", rest_s)
    try:
        return ctx.attempt, await ctx.wait_for("answer", int, timeout=timeout_s)
    except WaitTimeout:
        return ctx.attempt, None
"""
DEPLOYED = WORKFLOW.replace("# DEPLOY", 'await ctx.step("audit", note, "audit", number)')


@pytest.mark.also_up
async def test_signal_resumes_a_task_after_its_worker_was_killed(fog: Fog):
    app = Application(fog, WORKFLOW)
    code, worker = app.load(), await app.worker()
    async with code.service:
        handle = await code.order.submit(1, 0, 600)
        await waits_for(handle, "answer")
        worker.kill9()
        await handle.signal("answer", 7)
        await app.worker()
        assert await handle.result(timeout=60) == (1, 7)


async def test_suspended_task_becomes_a_dead_letter_if_redis_is_emptied(fog: Fog):
    app = Application(fog, WORKFLOW)
    code = app.load()
    await app.worker()
    async with code.service:
        handle = await code.order.submit(1, 0, 600)
        await waits_for(handle, "answer")
        with redis.Redis.from_url(fog.services.redis_url) as client:
            client.flushdb()
        await eventually(lambda: dead_letters(fog.services), "a dead letter", 90)
        with raises(TaskFailed, "StepsLost"):
            await handle.result(timeout=60)
    assert (fog.folder / "runs.txt").read_text() == "start 1\n"


@pytest.fixture
def own_fog(tmp_path, monkeypatch):
    with Own.open() as own:
        fog = Fog(own.services, tmp_path)
        for name, value in own.services.environment().items():
            monkeypatch.setenv(name, value)
        monkeypatch.syspath_prepend(tmp_path)
        yield own, fog
        fog.clean_up()


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_workflows_survive_kills_and_a_deploy(own_fog):
    own, fog = own_fog
    rng, app = random.Random(1), Application(fog, WORKFLOW)
    code = app.load()
    await fog.role("dlq-reaper")
    workers = [await app.worker(), await app.worker()]

    async def retry(request):
        while True:
            with suppress(FogError):
                return await request()
            await anyio.sleep(1)

    async def drive(number):
        """Return whether the signal was confirmed, and the result."""

        async def signal():
            try:
                await handle.signal("answer", number)
            except SignalRejected:
                return False
            return True

        await anyio.sleep(rng.uniform(0, 40))
        task = code.order.options(id=f"order-{number}")
        handle = await retry(lambda: task.submit(number, 3, 5))
        await anyio.sleep(rng.uniform(0, 30))
        is_confirmed = await retry(signal)
        outcome = await retry(lambda: handle.outcome(timeout=30))
        return is_confirmed, outcome.error or code.order.decode_result(outcome.value)

    async def disturb():
        for fault in ("worker", "redis", "deploy", "broker", "worker", "redis", "worker"):
            await anyio.sleep(5)
            if fault == "redis":
                await own.redis.kill9()
                await own.redis.restart()
            elif fault == "broker":
                await own.restart_broker(kill=True)
            else:
                if fault == "deploy":
                    app.write(DEPLOYED)
                workers.pop(0).kill9()
                workers.append(app.start_worker())

    with anyio.fail_after(600):
        async with code.service:
            *outcomes, _ = await asyncio.gather(*map(drive, range(1000)), disturb())
    runs = Counter(line.split()[0] for line in (fog.folder / "runs.txt").read_text().splitlines())
    print(Counter(is_confirmed for is_confirmed, _ in outcomes), runs)
    assert [result for _, result in outcomes] == [
        (1, n if is_sent else None) for n, (is_sent, _) in enumerate(outcomes)
    ]
    assert {is_confirmed for is_confirmed, _ in outcomes} == {True, False}
    assert runs["audit"] > 0
    assert await dead_letters(fog.services) == 0
