"""How the test kit skips the time of suspended tasks."""

import asyncio
from datetime import timedelta

import anyio
import pytest

from fogactors import Context, ResultTimeout, Service, WaitTimeout

pytestmark = pytest.mark.asyncio

DAY_S = 86_400
shop = Service("shop")


@shop.task
async def nap(days: int, ctx: Context = Context()) -> str:
    await ctx.sleep("nap", timedelta(days=days))
    return "rested"


@shop.task
async def approve(ctx: Context = Context()) -> str:
    await ctx.sleep("before", DAY_S)
    try:
        answer = await ctx.wait_for("approval", str, timeout=timedelta(days=3))
    except WaitTimeout:
        return "timed out"
    await ctx.sleep("after", 10 * DAY_S)
    return answer


@shop.task
async def delegate(ctx: Context = Context()) -> str:
    return await ctx.run("child", approve.call())


@shop.task
async def race(ctx: Context = Context()) -> str:
    waits = [asyncio.create_task(ctx.wait_for(name, timeout=DAY_S)) for name in ("yes", "no")]
    _, losers = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for loser in losers:
        loser.cancel()
    await ctx.sleep("after", 2 * DAY_S)
    return "decided"


@shop.task
async def work_slowly() -> None:
    await anyio.sleep(2)


@shop.task
async def supervise(ctx: Context = Context()) -> None:
    await ctx.run("child", work_slowly.call())


def skipped_days(fog) -> int:
    return round(fog.clock.skew_s / DAY_S)


async def test_sleep_is_skipped():
    async with shop.testing() as fog:
        assert await (await nap.submit(300)).result(5) == "rested"
        assert skipped_days(fog) == 300


async def test_idle_returns_while_a_task_waits_for_a_signal():
    async with shop.testing() as fog:
        handle = await approve.submit()
        await fog.idle()
        assert ((await handle.status()).state, skipped_days(fog)) == ("waiting", 1)
        await handle.signal("approval", "yes")
        await fog.idle()
        assert await handle.result(0.1) == "yes"


@pytest.mark.parametrize("skip_delays", [True, False])
async def test_advancing_the_clock_reaches_the_timeout(skip_delays):
    async with shop.testing(skip_delays=skip_delays) as fog:
        handle = await approve.submit()
        for _ in range(2):
            await fog.idle()
            fog.advance(timedelta(days=3))
        await fog.idle()
        assert await handle.result(0.1) == "timed out"


@pytest.mark.virtual_time
@pytest.mark.parametrize("task", [approve, delegate])
async def test_awaiting_the_result_reaches_the_timeout(task):
    async with shop.testing() as fog:
        assert await (await task.submit()).result(5) == "timed out"
        assert skipped_days(fog) == 4


@pytest.mark.virtual_time
async def test_polling_for_the_result_does_not_reach_the_timeout():
    async with shop.testing():
        handle = await approve.submit()
        with pytest.raises(ResultTimeout):
            await handle.result(1)
        await handle.signal("approval", "yes")
        assert await handle.result(5) == "yes"


@pytest.mark.virtual_time
async def test_other_work_does_not_make_a_signal_time_out():
    async with shop.testing() as fog:
        handle = await approve.submit()
        await fog.idle()
        await nap.submit(30)
        await nap.options(delay_s=30 * DAY_S).submit(0)
        await (await work_slowly.submit()).result(5)
        assert await (await nap.submit(1)).result(5) == "rested"
        await fog.idle()
        await handle.signal("approval", "yes")
        assert await handle.result(5) == "yes"


async def test_wait_that_lost_a_race_does_not_hold_the_clock():
    async with shop.testing() as fog:
        handle = await race.submit()
        await handle.signal("yes", None)
        await fog.idle()
        assert await handle.result(0.1) == "decided"


@pytest.mark.virtual_time
async def test_clock_does_not_skip_while_a_task_waits_for_other_work():
    async with shop.testing() as fog:
        await (await supervise.submit()).result(5)
        assert fog.clock.skew_s == 0


@pytest.mark.virtual_time
async def test_task_that_runs_a_waiting_child_does_not_move_the_clock():
    async with shop.testing() as fog:
        await delegate.submit()
        await fog.idle()
        await anyio.sleep(1)
        assert fog.clock.skew_s == pytest.approx(DAY_S, abs=5)
