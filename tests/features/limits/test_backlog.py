"""Tests for the tasks that wait for a limit: their order, changes to the limit, dead tasks, and reporting."""

import anyio
import pytest

from fogactors import Service, SharedLimit, gather
from fogactors.embedded.store.registry import local_store
from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.features.limits.hooks import LimitHooks
from fogactors.features.limits.store import OWNERS, SHARE, LimitStore, Rule
from fogactors.roles.dlq.budget_keeper import LimitsMeasured
from fogactors.tasks.events import TaskStarted
from tests.features.limits.test_limits import Order, Shop, wait_for_backlog
from tests.support.polling import eventually
from tests.support.timings import fast

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

NO_POLLING = {"skip_delays": False, "timings": fast(limit_poll_s=3600), "limit_lease_s": 3600}


async def announce(fog, task, rule, ttl_s=3600):
    """Announce a rule as a worker that has just started."""
    await LimitStore(local_store(fog.store)).announce("shop", "new", 0, {f"shop {task.name}": rule}, ttl_s)


async def wait_for_announcement(fog, task):
    await eventually(lambda: fog.store.execute("HEXISTS", OWNERS, f"shop {task.name}"), "the announcement")


@pytest.mark.expensive
@pytest.mark.real_time
@pytest.mark.parametrize("limit", [{"at_once": 1}, {"rate": "1/h"}, {"rate": "1/h", "per": "order.customer"}])
async def test_high_priority_goes_first_and_low_priority_gets_every_tenth_start(limit):
    shop, ann = Shop(**limit), Order("ann")
    async with shop.testing(serve=("light", "heavy")) as fog:
        handles = [await shop.work.submit(-1, ann)]  # The clock is not skipped while this task runs.
        await fog.recorder.wait_for(TaskStarted)
        for priority, numbers in (("low", range(100, 104)), ("high", range(20))):
            for number in numbers:
                options = shop.work.options(priority=priority, tier=("light", "heavy")[number % 2])
                handles.append(await options.submit(number, ann))
                await wait_for_backlog(fog, len(handles) - 1)
        await shop.finish(handles)
    assert shop.started == [-1, *range(9), 100, *range(9, 18), 101, 18, 19, 102, 103]


@pytest.mark.parametrize(
    ("old", "new"),
    [({"rate": "1/d"}, Rule(interval=0.001)), ({"rate": "1/d"}, None), ({"at_once": 1}, Rule(at_once=20))],
    ids=["rate", "removed", "at_once"],
)
async def test_limit_raised_by_newer_worker_releases_waiting_tasks(old, new):
    shop = Shop(**old)
    async with shop.testing(serve=("heavy",), **NO_POLLING) as fog:
        handles = await shop.submit(4)
        await wait_for_backlog(fog, 3)
        await announce(fog, shop.work, new)
        if "rate" in old:
            shop.go.set()
        await eventually(lambda: len(shop.started) == 4, "all tasks to start")
        await shop.finish(handles)
    assert shop.started == [0, 1, 2, 3]


async def test_redefined_task_applies_its_new_rate():
    async def send() -> None: ...

    shop = Service("shop")
    old = shop.task(rate="1/d")(send)
    async with shop.testing(skip_delays=False, timings=fast(limit_poll_s=3600)):
        await (await old.submit()).result(timeout=30)
        await (await shop.task(rate="100/s")(send).submit()).result(timeout=30)


async def test_older_limit_returns_when_newer_worker_exits():
    shop = Shop(at_once=3)
    async with shop.testing(**NO_POLLING) as fog:
        await wait_for_announcement(fog, shop.work)
        await anyio.sleep(1)
        await announce(fog, shop.work, Rule(at_once=1))
        handles = await shop.submit(3)
        await wait_for_backlog(fog, 2)
        await announce(fog, shop.work, Rule(at_once=1), ttl_s=0)
        await eventually(lambda: shop.running == 3, "three runs")
        await shop.finish(handles)


async def test_late_import_announces_limit_without_overriding_newer_worker():
    async def later() -> None: ...

    shop = Shop(at_once=1)
    async with shop.testing(skip_delays=False) as fog:
        await wait_for_announcement(fog, shop.work)
        await anyio.sleep(1)
        await announce(fog, shop.work, Rule(at_once=2))
        task = shop.service.task(at_once=1)(later)
        await task.submit()
        await wait_for_announcement(fog, task)
        await shop.submit(2)
        await eventually(lambda: shop.running == 2, "two runs")


async def test_waiting_tasks_follow_their_task_to_a_shared_limit():
    running = []

    async def send(number: int) -> None:
        running.append(number)
        await anyio.sleep(1)
        assert running.pop() == number

    shop = Service("shop")
    old = shop.task(rate="1/d")(send)
    async with shop.testing(skip_delays=False) as fog:
        handles = await shop.submit_many(old.call(number) for number in range(5))
        await handles[0].result(timeout=30)
        await wait_for_backlog(fog, 4)
        shop.task(limit=SharedLimit("api", at_once=1))(send)
        await shop.results(handles, timeout=60)


async def test_advancing_the_clock_starts_waiting_task():
    shop = Shop(rate="1/d")
    shop.go.set()
    async with shop.testing(**NO_POLLING) as fog:
        handles = await shop.submit(2)
        await wait_for_backlog(fog, 1)
        fog.advance(86_400)
        await shop.finish(handles)


@pytest.mark.parametrize("end", ["cancel", "failure"])
async def test_steps_of_finished_flow_do_not_delay_later_task(end):
    shop = Shop(rate="1/h")
    shop.go.set()
    may_fail = anyio.Event()

    @shop.service.task
    async def fail() -> None:
        await may_fail.wait()
        raise ValueError

    async with shop.testing(skip_delays=False, timings=fast(flow_cache_s=0.01, flow_window=10)) as fog:
        flow = await gather([fail.call(), *map(shop.work.call, range(30))]).submit()
        await wait_for_backlog(fog, 29)
        await flow.cancel() if end == "cancel" else may_fail.set()
        await flow.outcome(30)
        handle = await shop.work.submit(-1)
        await anyio.sleep(1)
        fog.advance(3600)
        await handle.result(timeout=30)
    assert shop.started[1:] == [-1]


async def test_steps_of_cancelled_flow_leave_the_backlog():
    shop = Shop(rate="1/d")
    shop.go.set()
    async with shop.testing(skip_delays=False) as fog:
        flow = await gather(map(shop.work.call, range(5))).submit()
        await wait_for_backlog(fog, 4)
        await flow.cancel()
        await wait_for_backlog(fog, 0)


async def test_waiting_task_expires_without_waiting_for_its_turn():
    shop = Shop(rate="1/d")
    async with shop.testing(**NO_POLLING) as fog:
        await shop.submit(2)
        handle = await shop.work.options(deadline_s=600).submit(2)
        await wait_for_backlog(fog, 2)
        fog.advance(601)
        assert (await handle.outcome(30)).state == "expired"
        await wait_for_backlog(fog, 1)


async def test_reaper_measures_the_backlog():
    def latest():
        return [each.waiting for event in fog.recorder.of(LimitsMeasured)[-1:] for each in event.backlogs]

    shop = Shop(at_once=1)
    async with shop.testing(timings=fast(budget_s=0.1)) as fog:
        handles = await shop.submit(3)
        await eventually(lambda: latest() == [2], "the backlog to be measured")
        await shop.finish(handles)


@pytest.mark.expensive
async def test_backlog_of_twice_the_share_finishes_and_no_key_starves():
    shop = Shop(at_once=1, per="order.customer")
    memory = 4 << 20
    large = Order("x" * 4000)
    count = int(2 * SHARE * memory / 4000)
    async with shop.testing(serve=("heavy",), skip_delays=False) as fog:
        fog.store.max_memory = memory
        handles = await shop.service.submit_many(shop.work.call(number, large) for number in range(count))

        async def overflows():
            return any(each.is_partial for each in await limit_backlogs(local_store(fog.store)))

        await eventually(overflows, "a full list", 60)
        handles.append(await shop.work.submit(count, Order("bob")))
        await eventually(lambda: shop.started == [0, count], "the start of the small key's task", 60)
        shop.go.set()
        await shop.service.results(handles, timeout=600)
    assert sorted(shop.started) == list(range(count + 1))


@pytest.mark.expensive
async def test_overflowing_tasks_rarely_return_from_the_delay_queues(monkeypatch):
    moves = []
    move = LimitHooks._move
    monkeypatch.setattr(LimitHooks, "_move", lambda *args: moves.append(None) or move(*args))
    shop = Shop(rate="1/s")
    shop.go.set()
    memory = 4 << 20
    count = int(SHARE * memory / 4000)
    async with shop.testing(serve=("heavy",), skip_delays=False) as fog:
        fog.store.max_memory = memory
        handles = await shop.service.submit_many(shop.work.call(number, Order("x" * 4000)) for number in range(count))
        await shop.service.results(handles, timeout=1.1 * count)
    assert count < len(moves) < 4 * count
