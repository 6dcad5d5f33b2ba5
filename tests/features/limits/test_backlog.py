"""Tests for the tasks that wait for a limit: their order, changes to the limit, dead tasks, and reporting."""

import anyio
import pytest

from fogactors import Service, gather
from fogactors.embedded.store.registry import local_store
from fogactors.features.limits.store import LimitStore, Permit, limit_backlogs
from fogactors.roles.dlq.budget_keeper import LimitsMeasured
from fogactors.tasks.events import TaskStarted
from tests.features.limits.test_limits import Order, Shop
from tests.support.polling import eventually
from tests.support.timings import fast

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

NO_POLLING = {"skip_delays": False, "timings": fast(limit_poll_s=3600)}


async def wait_for_backlog(fog, count):
    async def is_reached():
        return sum(each.waiting for each in await limit_backlogs(local_store(fog.store))) == count

    await eventually(is_reached, f"{count} waiting tasks", 60)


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
        await wait_for_backlog(fog, 24)
        await shop.finish(handles)
    assert shop.started == [-1, *range(9), 100, *range(9, 18), 101, 18, 19, 102, 103]


@pytest.mark.parametrize(
    ("old", "new"),
    [({"rate": "1/d"}, (0, 0.001)), ({"rate": "1/d"}, (0, 0.0)), ({"at_once": 1}, (20, 0.0))],
    ids=["rate", "removed", "at_once"],
)
async def test_limit_raised_by_newer_worker_releases_waiting_tasks(old, new):
    shop = Shop(**old)
    async with shop.testing(serve=("heavy",), **NO_POLLING) as fog:
        handles = await shop.submit(4)
        await wait_for_backlog(fog, 3)
        await LimitStore(local_store(fog.store)).announce("fog:limit:turns:", "new", 0, {f" {shop.work.name}": new})
        if "rate" in old:
            shop.go.set()
        await eventually(lambda: len(shop.started) == 4, "all tasks to start")
        await shop.finish(handles)
    assert shop.started == [0, 1, 2, 3]


async def test_redefined_task_applies_its_new_rate():
    async def send() -> None: ...

    shop = Service("shop")
    old = shop.task(rate="1/d")(send)
    async with shop.testing(skip_delays=False, timings=fast(limit_renew_s=3600)):
        await (await old.submit()).result(timeout=30)
        await (await shop.task(rate="100/s")(send).submit()).result(timeout=30)


async def test_worker_announces_its_limits_at_startup():
    shop = Shop(at_once=3)
    async with shop.testing() as fog:
        key = f"fog:limit:rule: {shop.work.name}"
        await eventually(lambda: fog.store.execute("HGET", key, "at_once") == b"3", "the announcement")


async def test_limit_does_not_outlast_its_worker():
    shop = Shop(at_once=3)
    async with shop.testing() as fog:
        await eventually(lambda: fog.store.execute("EXISTS", f"fog:limit:rule: {shop.work.name}"), "the announcement")
    limits = LimitStore(local_store(fog.store))
    permits = [Permit(f" {shop.work.name} ", "", each, each, 1, 0, 60) for each in "ab"]
    assert [await limits.acquire(each) is None for each in permits] == [True, False]


@pytest.mark.real_time
async def test_late_import_announces_limit_without_overriding_newer_worker():
    async def later() -> None: ...

    shop = Shop(at_once=1)
    async with shop.testing(skip_delays=False) as fog:
        key = f"fog:limit:rule: {shop.work.name}"
        await eventually(lambda: fog.store.execute("EXISTS", key), "the announcement")
        await LimitStore(local_store(fog.store)).announce("", "new", 0, {f" {shop.work.name}": (5, 0.0)}, 3600)
        task = shop.service.task(at_once=1)(later)
        await task.submit()
        await eventually(lambda: fog.store.execute("EXISTS", f"fog:limit:rule: {task.name}"), "the new announcement")
        assert fog.store.execute("HGET", key, "at_once") == b"5"


async def test_long_waits_do_not_cycle_through_delay_queues():
    async def is_held():
        return (await fog.load()).limited == 49

    shop = Shop(rate="1/d")
    async with shop.testing(skip_delays=False) as fog:
        await shop.submit(50)
        await eventually(is_held, "the executor to hold the backlog")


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

    # With this window, the executor holds ten steps, and the others wait in a delay queue.
    async with shop.testing(
        skip_delays=False, timings=fast(limit_poll_s=0.05, flow_cache_s=0.01, flow_window=10)
    ) as fog:
        flow = await gather([fail.call(), *map(shop.work.call, range(30))]).submit()
        await wait_for_backlog(fog, 29)
        await flow.cancel() if end == "cancel" else may_fail.set()
        await wait_for_backlog(fog, 0)
        handle = await shop.work.submit(-1)
        await wait_for_backlog(fog, 1)
        fog.advance(3600)
        await handle.result(timeout=30)
    assert shop.started[1:] == [-1]


async def test_cancelled_tasks_in_delay_queue_do_not_delay_later_task():
    shop = Shop(rate="1/h")
    shop.go.set()
    async with shop.testing(skip_delays=False) as fog:
        large = Order("x" * 20_000)  # Large tasks always wait in a delay queue.
        handles = [await shop.work.submit(number, large) for number in range(4)]
        await eventually(lambda: fog.ready("retry.16") == 3, "the delayed tasks")
        for handle in handles[1:]:
            await handle.cancel()
        await shop.work.submit(4)
        await wait_for_backlog(fog, 1)
        assert fog.ready("retry.16") == 3


async def test_waiting_task_expires_without_waiting_for_its_turn():
    shop = Shop(rate="1/d")
    async with shop.testing(skip_delays=False, timings=fast(limit_renew_s=0.05)) as fog:
        await shop.submit(2)
        handle = await shop.work.options(deadline_s=600).submit(2)
        await wait_for_backlog(fog, 2)
        fog.advance(601)
        assert (await handle.outcome(30)).state == "expired"
        await wait_for_backlog(fog, 1)


async def test_backlog_is_counted_again_after_data_loss():
    shop = Shop(at_once=1)
    async with shop.testing(skip_delays=False, timings=fast(limit_renew_s=0.05)) as fog:
        handles = await shop.submit(4)
        await wait_for_backlog(fog, 3)
        fog.store.delete("fog:limit:[rwtn]*")
        await wait_for_backlog(fog, 3)
        await shop.finish(handles)


async def test_reaper_measures_the_backlog():
    def latest():
        return [each.waiting for event in fog.recorder.of(LimitsMeasured)[-1:] for each in event.backlogs]

    shop = Shop(at_once=1)
    async with shop.testing(timings=fast(budget_s=0.1)) as fog:
        handles = await shop.submit(3)
        await eventually(lambda: latest() == [2], "the backlog to be measured")
        await shop.finish(handles)


@pytest.mark.expensive
async def test_backlog_that_exceeds_its_share_of_the_store_finishes():
    shop = Shop(at_once=1)
    async with shop.testing(serve=("heavy",), timings=fast(status_s=0.02)) as fog:
        fog.store.max_memory = 1 << 20
        handles = await shop.submit(200)
        await eventually(lambda: fog.store.keys("fog:limit:statuses"), "the statuses of the waiting tasks", 60)

        async def is_partial():
            return any(each.is_partial for each in await limit_backlogs(local_store(fog.store)))

        await eventually(is_partial, "a full waiting list", 60)
        assert len(fog.store.keys("fog:status:*")) < 100
        fog.store.max_memory = 100 << 20  # The results need more memory.
        await shop.finish(handles)
    assert sorted(shop.started) == list(range(200))
