"""The data that a task needs lives as long as the task, and no longer. See also the simulation's `month` fault."""

import asyncio

import pytest

from fogactors import Context, File, Retry, Service, TaskCancelled, chain
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.ops.dlq import Operator, Selection
from fogactors.payloads.index import INDEX, PayloadIndex
from fogactors.roles.dlq.reclaimer import ReclaimBlocked
from fogactors.store.pending import FOREVER_S, PENDING_TTL_S, REVIEW_S
from fogactors.store.results import CANCELLED, result_key
from fogactors.tasks.requests import Pause, Resume
from fogactors.util.timings import Timings
from tests.tasks.payloads.support import clear_cache

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]

DAY_S = 86_400
OPTIONS = {"serve": ("light",), "skip_delays": False, "timings": Timings(horizon_s=1, budget_s=1, payload_idle_s=0)}


@pytest.fixture
def shop() -> Service:
    return Service("shop")


@pytest.fixture
def read(shop):
    @shop.task(name="read")
    async def read(source: File) -> bytes:
        read.runs += 1
        return source.path.read_bytes()

    read.runs = 0
    return read


SCAN = b"too large to be inline" * 1000


def scan() -> File:
    return File.from_bytes(SCAN, "scan.tif")


async def skip_days(days: float) -> None:
    """Advance the clock, and let the reaper delete whatever it considers unused."""
    for _ in range(2):
        asyncio.get_running_loop().clock.elapsed_s += days * DAY_S / 2
        await asyncio.sleep(5)
    clear_cache()


async def pause(fog) -> None:
    await fog.executor().tell(Pause())
    await asyncio.sleep(1)


async def test_queued_task_keeps_its_file(shop, read):
    async with shop.testing(**OPTIONS) as fog:
        await pause(fog)
        handle = await read.submit(scan())
        await skip_days(400)
        await fog.executor().tell(Resume())
        assert await handle.result(10) == SCAN


async def test_cancelled_task_stays_cancelled(shop, read):
    async with shop.testing(**OPTIONS) as fog:
        await pause(fog)
        handle = await read.submit(scan())
        await handle.cancel()
        await skip_days(30)
        assert (await handle.status()).state == "cancelled"
        await fog.executor().tell(Resume())
        with pytest.raises(TaskCancelled):
            await handle.result(10)
    assert read.runs == 0


async def test_cancellation_of_version_0_4_waits_for_its_task(shop, read):
    async with shop.testing(**OPTIONS) as fog:
        await fog.executor().tell(Pause())
        fog.store.execute("ZADD", CANCELLED, round((fog.now().timestamp() + REVIEW_S) * 1000), "0:old")
        await pause(fog)
        await read.options(id="old").submit(scan())
        await asyncio.sleep(5)
        await skip_days(30)
        assert fog.store.execute("ZCARD", CANCELLED) == 1


async def test_discarded_task_releases_its_cancellation_while_others_wait(shop, read):
    async with shop.testing(**OPTIONS) as fog:
        await read.options(tier="heavy").submit(scan())
        await asyncio.sleep(5)
        await (await read.options(delay_s=2).submit(scan())).cancel()
        await asyncio.sleep(5)
        await skip_days(8)
        assert fog.store.execute("ZCARD", CANCELLED) == 0


async def test_steps_outlast_a_long_retry_delay(shop):
    draws = iter(range(2))

    @shop.task(name="draw", retry=1)
    async def draw(ctx: Context = Context()) -> int:
        async def step() -> int:
            return next(draws)

        number = await ctx.step("draw", step)
        if ctx.attempt == 1:
            raise Retry(20 * DAY_S)
        return number

    async with shop.testing(**OPTIONS):
        handle = await draw.submit()
        await asyncio.sleep(1)
        await skip_days(19)
        await skip_days(1.5)
        assert await handle.result(10) == 0


async def test_data_of_a_purged_task_is_reclaimed(shop):
    @shop.task(name="once", unique="args", retry=1)
    async def once(source: File, ctx: Context = Context()) -> None:
        await ctx.step("wait", asyncio.sleep, 0)
        raise Retry(10)

    async with shop.testing(**OPTIONS) as fog:
        first = await once.submit(scan())
        await shop.handle("mistyped").cancel()
        await asyncio.sleep(1)
        await fog.bus.purge("retry.4")
        await skip_days(8)
        await skip_days(2)
        assert [key for key in (INDEX, CANCELLED, f"fog:steps:{first.id}") if fog.store.execute("EXISTS", key)] == []
        assert await once.submit(scan()) != first


async def test_replay_keeps_its_file_after_its_dead_letter_was_erased(shop, read):
    async with shop.testing(**OPTIONS) as fog:
        fog.fail_next(read, ValueError())
        handle = await read.options(retry=0).submit(scan())
        await asyncio.sleep(5)
        await skip_days(20)
        await pause(fog)
        store = fog.submitter.components.store
        await Operator(fog.bus, store).replay(Selection())
        await DeadLetterIndex(store).erase({handle.id: 0})
        await skip_days(1)
        assert fog.store.execute("HLEN", INDEX) == 1


@pytest.mark.parametrize(
    ("swept_at", "now", "is_unswept"),
    [(None, 10_000, True), (10_100, 10_200, False), (10_100, 20_000, True), (11_000, 20_000, False)],
)
async def test_outbox_counts_as_waiting_unless_it_was_swept_well_after_its_last_upload(swept_at, now, is_unswept):
    index = PayloadIndex(local_store(Keyspace()))
    await index.mark_outbox("shop", "uploaded", 10_000)
    if swept_at:
        await index.mark_outbox("shop", "swept", swept_at)
    assert await index.unswept_outboxes(now) == ["shop"] * is_unswept


async def test_result_that_no_actor_awaits_any_longer_expires(shop, read):
    async with shop.testing(**OPTIONS) as fog:
        handle = await read.submit(scan())
        await handle.result(10)
        await fog.submitter.components.store.holds.hold("actor shop/Deleted/a", [handle.id], PENDING_TTL_S)
        await skip_days(6)
        assert fog.store.execute("EXISTS", result_key(handle.id))
        await skip_days(2)
        await skip_days(4)
        assert fog.store.keys("fog:hold:*") + fog.store.keys("fog:result:*") == []


async def test_queue_that_prevents_reclaiming_is_logged(shop, read):
    async with shop.testing(**OPTIONS) as fog:
        await read.options(tier="heavy").submit(scan())
        await asyncio.sleep(5)
        await skip_days(1.5)
        assert ["heavy" in event.place for event in fog.recorder.of(ReclaimBlocked)] == [True]


async def test_purging_its_dead_letter_lets_a_failed_flow_expire(shop):
    @shop.task(name="fail")
    async def fail() -> None:
        raise ValueError

    async with shop.testing(**OPTIONS) as fog:
        flow = await chain(fail.call()).submit()
        await asyncio.sleep(5)
        store = fog.submitter.components.store
        assert fog.store.execute("PTTL", f"fog:flow:{flow.id}") > FOREVER_S * 1000
        await Operator(fog.bus, store).purge(Selection())
        assert fog.store.execute("PTTL", f"fog:flow:{flow.id}") <= REVIEW_S * 1000
        assert (await store.budget.usage()).kinds["steps"] == 0


@pytest.mark.parametrize("how", ["handle", "id", "flow"])
async def test_cancelled_result_honors_result_ttl(shop, read, how):
    task = read.options(result_ttl=30 * DAY_S, delay_s=2)
    async with shop.testing(**OPTIONS) as fog:
        handle = await (chain(task.call(scan())).submit() if how == "flow" else task.submit(scan()))
        await (shop.handle(handle.id) if how == "id" else handle).cancel()
        await asyncio.sleep(5 if how == "id" else 0)  # Only the task's message has the option.
        assert fog.store.execute("PTTL", result_key(handle.id)) > 29 * DAY_S * 1000
