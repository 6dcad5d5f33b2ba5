"""Tests for turns among keys, shared limits and `keep_latest`, using the test kit."""

import anyio
import pytest

from fogactors import File, Service, SharedLimit, TaskFailed, TaskReplaced, gather
from fogactors.embedded.store.local import LocalTransport
from fogactors.embedded.store.registry import local_store
from fogactors.errors import TaskDefinitionError
from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.tasks.events import TaskStarted
from tests.features.limits.test_limits import Order, Shop, wait_for_backlog
from tests.service.test_idle import count_calls
from tests.support.errors import Mentions, raises
from tests.support.polling import eventually

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


async def test_lone_key_fills_the_worker_and_then_takes_turns():
    shop = Shop(per="order.customer")
    async with shop.testing(skip_delays=False) as fog:
        handles = await shop.service.submit_many(shop.work.call(0, Order("ann")) for _ in range(100))
        await eventually(lambda: shop.running > 1, "the first runs")
        slots = shop.running
        handles += await shop.service.submit_many(shop.work.call(1, Order("bob")) for _ in range(10))
        await wait_for_backlog(fog, 110 - slots)
        load = await fog.load()
        assert load.cpu_used == load.cpu
        await shop.finish(handles)
    assert shop.started[slots : slots + 20].count(1) == 10


@pytest.mark.parametrize(("keyed_s", "plain_s"), [(0.1, 0.1), (2.0, 0.05), (0.05, 2.0)])
async def test_keyed_and_plain_tasks_share_a_worker(keyed_s, plain_s):
    shop = Service("shop")
    used_s = {"keyed": 0.0, "plain": 0.0}

    @shop.task(per="tenant")
    async def keyed(tenant: str) -> None:
        await anyio.sleep(keyed_s)
        used_s["keyed"] += keyed_s

    @shop.task
    async def plain() -> None:
        await anyio.sleep(plain_s)
        used_s["plain"] += plain_s

    async with shop.testing(serve=("light",), skip_delays=False, drain_s=0.1):
        await shop.submit_many(keyed.call("a") for _ in range(int(25 / keyed_s)))
        await shop.submit_many(plain.call() for _ in range(int(25 / plain_s)))
        await eventually(lambda: max(used_s.values()) > 20, "most tasks of one kind", 600)
    assert min(used_s.values()) > 7


async def test_tasks_share_a_named_limit():
    shop = Service("shop")
    maps = SharedLimit("maps", rate="1/min")

    @shop.task(limit=maps)
    async def geocode() -> None: ...

    @shop.task(limit=maps, tier="heavy")
    async def route() -> None: ...

    async with shop.testing() as fog:
        await shop.results(await shop.submit_many([geocode.call(), route.call()] * 3), timeout=30)
        starts = [event.at.timestamp() for event in fog.recorder.of(TaskStarted)]
    assert starts[-1] - starts[0] == pytest.approx(5 * 60, abs=5)


async def test_different_limits_with_one_name_are_rejected():
    async def geocode() -> None: ...

    async def route() -> None: ...

    shop = Service("shop")
    shop.task(limit=SharedLimit("maps", rate="1/s"))(geocode)
    with raises(TaskDefinitionError, "route", "geocode", "'maps'"):
        shop.task(limit=SharedLimit("maps", rate="2/s"))(route)


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [("maps", {}, "at_once or rate"), ("my maps", {"at_once": 1}, "name"), ("maps", {"rate": "fast"}, "10/s")],
)
async def test_invalid_shared_limit_is_rejected(name, options, text):
    with raises(TaskDefinitionError, name, text):
        SharedLimit(name, **options)


async def test_keep_latest_replaces_the_oldest_waiting_tasks_of_a_key():
    shop = Shop(at_once=1, per="order.customer", keep_latest=2)
    async with shop.testing() as fog:
        first = await shop.work.submit(0, Order("ann"))
        await fog.recorder.wait_for(TaskStarted)
        handles = [await shop.work.submit(number, Order("ann")) for number in range(1, 6)]
        other = await shop.work.submit(6, Order("bob"))
        for handle in handles[:3]:
            with pytest.raises(TaskReplaced):
                await handle.result(timeout=30)
        status = await handles[0].status()
        assert (status.state, status.note) == ("cancelled", Mentions("replaced"))

        await shop.finish([first, *handles[3:], other])
        [backlog] = await limit_backlogs(local_store(fog.store))
        assert backlog.replaced == 3
        assert not fog.dead_letters
    assert sorted(shop.started) == [0, 4, 5, 6]


async def test_retry_does_not_replace_a_newer_task():
    shop = Shop(at_once=1, keep_latest=1, retry=1)
    async with shop.testing(skip_delays=False) as fog:
        fog.fail_next(shop.work, OSError)
        retried = await shop.work.submit(0)
        await fog.recorder.wait_for(TaskStarted)
        running = await shop.work.submit(1)
        await fog.recorder.wait_for(TaskStarted, count=2)
        newest = await shop.work.submit(2)
        with pytest.raises(TaskReplaced):
            await retried.result(timeout=600)
        await shop.finish([running, newest])


async def test_replaced_step_fails_its_flow_with_the_cause():
    shop = Shop(at_once=1, keep_latest=1)
    shop.go.set()
    async with shop.testing():
        flow = await gather(map(shop.work.call, range(4))).submit()
        with raises(TaskFailed, "keep_latest", type="TaskReplaced"):
            await flow.result(30)


async def test_replaced_task_releases_its_file_while_the_worker_is_full():
    cams = Service("cams")
    go = anyio.Event()

    @cams.task(keep_latest=1, cpu=0.5)
    async def detect(frame: File) -> None:
        await go.wait()

    async with cams.testing(serve=("light",)) as fog:
        await detect.submit(File.from_bytes(b"first" * 50_000, "frame.jpg"))
        await fog.recorder.wait_for(TaskStarted)
        handles = [await detect.submit(File.from_bytes(bytes([number]) * 200_000, "frame.jpg")) for number in range(5)]
        for handle in handles[:-1]:
            assert (await handle.outcome(30)).code == "replaced"
        await eventually(lambda: len(fog.store.keys("fog:payload:held:*")) == 2, "two tasks that hold files", 60)
        go.set()
        await handles[-1].result(timeout=30)


@pytest.mark.slow
@pytest.mark.expensive
async def test_keys_that_wait_an_hour_cause_little_store_traffic(monkeypatch):
    shop = Shop(rate="1/d", per="order.customer")
    shop.go.set()
    async with shop.testing(roles=("tier-executor",), serve=("heavy",), skip_delays=False) as fog:
        await shop.service.submit_many(shop.work.call(0, Order(str(number // 2))) for number in range(2000))
        await eventually(lambda: len(shop.started) == 1000, "the first task of each key", 600)
        await anyio.sleep(120)
        requests = count_calls(monkeypatch, LocalTransport, "command")
        await anyio.sleep(3600)
        await wait_for_backlog(fog, 1000)
    polls = requests["announce the limits"]
    assert requests["exchange limited tasks"] <= polls + 5
    assert requests["review the backups of limited tasks"] <= 40
