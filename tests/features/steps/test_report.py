"""How steps and suspended tasks appear in statuses, the history and the operator's commands."""

from datetime import timedelta

import anyio
import pytest

from fogactors import Context, Service, TaskFailed
from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.ops.purge import Purge, plan_queued
from tests.support.polling import eventually

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

shop = Service("shop")


@shop.task(retry=0)
async def review(ctx: Context = Context()) -> None:
    await ctx.wait_for("verdict", timeout=3600)
    raise ValueError("rejected")


async def secret() -> str:
    return "hunter2"


@shop.task
async def publish(ctx: Context = Context()) -> None:
    await ctx.step("order #12", secret)
    await ctx.sleep("nap", 60)
    try:
        await ctx.run("review", review.call())
    except TaskFailed:
        await ctx.wait_for("appeal", timeout=timedelta(days=3))


async def states(handle) -> list[tuple[str, str, str]]:
    return [(step.kind, step.name, step.state) for step in (await handle.status()).steps]


@pytest.mark.parametrize("options", [{}, {"id": "chosen"}])
async def test_status_lists_steps_and_waits_without_values(options):
    async with shop.testing() as fog:
        handle = await publish.options(**options).submit()
        await handle.signal("early", "hunter2")
        await fog.idle()
        assert await states(handle) == [
            ("run", "review", "pending"),
            ("sleep", "nap", "finished"),
            ("signal", "early", "received"),
            ("step", "order #12", "finished"),
        ]
        status = await handle.status()
        assert "hunter2" not in repr(status)

        await shop.handle(status.steps[0].child).signal("verdict", None)
        await fog.idle()
        appeal = (await handle.status()).steps[0]
        assert (appeal.name, appeal.state, appeal.until - appeal.since) == ("appeal", "pending", timedelta(days=3))
        assert ("run", "review", "finished") in await states(handle)


async def test_wait_of_a_cancelled_task_is_abandoned():
    async with shop.testing() as fog:
        handle = await review.submit()
        await fog.idle()
        await handle.cancel()
        assert await states(handle) == [("signal", "verdict", "abandoned")]


@pytest.mark.real_time
async def test_history_shows_a_suspended_task_as_waiting():
    async with shop.testing(history=True) as fog:
        handle = await review.submit()
        await fog.idle()
        await anyio.sleep(1)
        assert [(task.id, task.error) for task in await shop.find_tasks(state="waiting")] == [(handle, "")]


@pytest.mark.parametrize("options", [{}, {"at_once": 1}])
async def test_suspended_tasks_are_counted_but_are_not_a_backlog(options):
    service = Service("shop")

    @service.task(**options)
    async def wait(ctx: Context = Context()) -> None:
        await ctx.wait_for("go", timeout=3600)

    async with service.testing() as fog:
        await service.submit_many([wait.call()] * 3)
        await fog.idle()
        [backlog] = await limit_backlogs(fog.program.clients.store)
        assert (backlog.waiting, backlog.oldest_s, backlog.suspended) == (0, None, {"work.shop": 3})


@pytest.mark.parametrize(("suspended", "state"), [(False, "waiting"), (True, "cancelled")])
async def test_purge_cancels_suspended_tasks_and_their_work_only_on_request(suspended, state):
    async with shop.testing() as fog:
        handle = await publish.submit()
        await fog.idle()
        child = shop.handle((await handle.status()).steps[0].child)
        store = fog.program.clients.store
        plan = await plan_queued(fog.bus, store, ["work.shop"], publish.name, suspended=suspended)
        await Purge(fog.bus, store, plan, fog.settings).run()
        await fog.idle()

        async def is_settled() -> bool:
            return [(await each.status()).state for each in (handle, child)] == [state] * 2

        await eventually(is_settled, state)
        assert (list(plan.suspended), plan.count) == ([handle], int(suspended))
