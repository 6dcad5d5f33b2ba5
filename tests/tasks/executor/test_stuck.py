"""Threads that keep running after their attempt has ended."""

import threading

import anyio
import pytest

from fogactors import Context, Service
from fogactors.features.schedules.rules import RunSubmitted
from fogactors.tasks.events import MessageDeadLettered, ThreadAbandoned, WorkerStuck
from fogactors.testing import eventually
from tests.support.timings import fast

pytestmark = pytest.mark.asyncio

RECORDS = "fog:attempt:threads:*"
LIMIT_S = 0.75  # To become stuck, a thread must start within this limit, even on a busy machine.


@pytest.fixture
def release():
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize("in_step", [False, True])
async def test_schedule_skips_runs_until_stuck_thread_exits(in_step, release):
    shop = Service("shop")

    def blocking() -> None:
        release.wait(30)

    async def with_step(ctx: Context = Context()) -> None:
        await ctx.step("wait", blocking)

    shop.every(seconds=60)(shop.task(time_limit=LIMIT_S)(with_step if in_step else blocking))

    async with shop.testing(timings=fast()) as fog:

        async def runs_after_next_due_time() -> int:
            fog.advance(60)
            await fog.scheduler.tick()
            return len(fog.recorder.of(RunSubmitted))

        assert await runs_after_next_due_time() == 1
        await fog.recorder.wait_for(MessageDeadLettered)
        await eventually(lambda: fog.store.keys(RECORDS), "the record of the thread")
        fog.store.delete(RECORDS)  # The record would expire unless it were renewed.
        await eventually(lambda: fog.store.keys(RECORDS), "the renewal of the record")
        assert await runs_after_next_due_time() == 1
        assert (await fog.load()).running == 1
        release.set()
        await eventually(lambda: not fog.store.keys(RECORDS), "the removal of the record")
        assert await runs_after_next_due_time() == 2


async def test_schedule_continues_if_stuck_thread_outlives_the_result(release):
    shop = Service("shop")

    @shop.every(seconds=60)
    @shop.task(time_limit=LIMIT_S)
    def hang() -> None:
        release.wait(30)

    async with shop.testing(timings=fast()) as fog:
        fog.advance(60)
        await fog.scheduler.tick()
        await eventually(lambda: fog.store.keys("fog:result:*") and fog.store.keys(RECORDS), "the result", 30)
        await fog.scheduler.tick(["shop/hang"])
        await shop.schedules.pause("hang")
        fog.store.expire_now("results")
        release.set()
        await eventually(lambda: not fog.store.keys(RECORDS), "the removal of the record", 30)
        await fog.scheduler.tick(["shop/hang"])
        [status] = await shop.schedules.list()
        assert status.last_run.state == "failed"


async def test_worker_is_stuck_once_hung_threads_hold_most_capacity(release):
    shop = Service("shop")

    @shop.task(time_limit=LIMIT_S)
    def hang() -> None:
        release.wait(30)

    async with shop.testing(serve=("light",), timings=fast(stuck_grace_s=0.0)) as fog:
        half = fog.tiers.lightest.size.count(fog.tiers.lightest.share) // 2
        await shop.submit_many(hang.call() for _ in range(half))
        await eventually(lambda: len(fog.recorder.of(ThreadAbandoned)) == half, "the time limits")
        await anyio.sleep(0.25)
        assert not fog.recorder.of(WorkerStuck)
        await hang.submit()
        event = await fog.recorder.wait_for(WorkerStuck)
        assert (event.threads, event.names) == (half + 1, hang.name)
