"""Overriding limits and cancelling their keys with `Service.limits`."""

from collections import Counter

import anyio
import pytest
from msgspec import Struct

from fogactors import LimitOverride, Retry, Service, SharedLimit, chain, gather
from fogactors.embedded.store.registry import local_store
from fogactors.errors import LimitError
from fogactors.features.limits.manage import CANCEL_BATCH
from fogactors.features.limits.overrides import OverrideStore
from tests.support.errors import raises
from tests.support.polling import eventually

shop = Service("overrides")
vendor = SharedLimit("vendor", at_once=1)
started: Counter[object] = Counter()
stopped: list[str] = []


class Order(Struct):
    tenant: str


@shop.task(name="sync", aliases=["old_sync"], per="tenant", at_once=1, time_limit=600)
async def sync(tenant: str, seconds: float = 0) -> str:
    started[tenant] += 1
    try:
        await anyio.sleep(seconds)
    except anyio.get_cancelled_exc_class():
        stopped.append(tenant)
        raise
    return tenant


@shop.task(name="ship", per="order.tenant", rate="1/h")
async def ship(order: Order) -> None: ...


@shop.task(name="flaky", per="tenant", retry=3)
async def flaky(tenant: str) -> None:
    started[tenant] += 1
    if started[tenant] == 1:
        raise Retry(60)


@shop.task(name="bill", per="account", at_once=1, time_limit=600)
async def bill(account: int) -> None:
    started[account] += 1
    await anyio.sleep(300)


@shop.task(name="fetch", limit=vendor)
async def fetch() -> None: ...


@shop.task(name="plain", time_limit=600)
async def plain(seconds: float = 0) -> None:
    await anyio.sleep(seconds)


@pytest.fixture(autouse=True)
def _forget_runs():
    started.clear()
    stopped.clear()


async def states(*handles) -> list[str]:
    return [(await handle.outcome(3000)).state for handle in handles]


def test_blocking_interface_sets_lists_removes_and_cancels():
    with shop.testing():
        limits = shop.blocking.limits
        override = limits.set(sync, key="acme", rate="5/s", at_once=2)
        assert limits.list() == [override]
        assert [limits.remove(sync, key="acme") for _ in range(2)] == [True, False]
        assert limits.cancel(tenant="acme") == 0


@pytest.mark.asyncio
@pytest.mark.virtual_time
class TestOverrides:
    async def test_values_are_merged_until_they_are_removed(self):
        async with shop.testing():
            await shop.limits.set(vendor, rate="5/s")
            override = await shop.limits.set(vendor, at_once=3)
            assert override == LimitOverride(shop.name, "vendor", None, "5/s", 3, None)
            assert await shop.limits.list() == [override]
            assert await shop.limits.remove(vendor)
            assert await shop.limits.list() == []

    @pytest.mark.parametrize(
        ("limit", "name"), [(fetch, "vendor"), ("fetch", "vendor"), ("vendor", "vendor"), ("sync", "old_sync")]
    )
    async def test_task_and_its_name_refer_to_its_limit(self, limit, name):
        async with shop.testing():
            assert (await shop.limits.set(limit, at_once=2)).limit == name
            assert await shop.limits.remove(limit)

    async def test_override_applies_only_to_its_key(self):
        async with shop.testing():
            await shop.limits.set(bill, key="42", at_once=3)
            await shop.submit_many(bill.call(account) for account in (42, 7) for _ in range(5))
            await anyio.sleep(10)
            assert started == {42: 3, 7: 1}

    @pytest.mark.parametrize(
        ("limit", "options", "mentions"),
        [
            ("vendr", {"rate": "1/s"}, ("vendr", "overrides/vendor")),
            (plain, {"rate": "1/s"}, ("plain", "ship")),
            (Service("other").task(rate="1/s")(plain.fn), {"rate": "1/s"}, ("does not belong",)),
            (vendor, {"key": "acme", "rate": "1/s"}, ("vendor", "per or fair")),
            (vendor, {"weight": 2}, ("vendor", "per or fair")),
            (sync, {}, ("rate",)),
            (sync, {"rate": "fast"}, ("fast",)),
            (sync, {"at_once": -1}, ("at_once",)),
        ],
    )
    async def test_invalid_override_is_rejected(self, limit, options, mentions):
        async with shop.testing():
            with raises(LimitError, *mentions):
                await shop.limits.set(limit, **options)
            assert await shop.limits.list() == []

    async def test_override_of_a_deleted_limit_can_be_removed(self):
        async with shop.testing() as fog:
            await OverrideStore(local_store(fog.store)).set(shop.name, "deleted", "acme", rate="1/s")
            assert await shop.limits.remove("deleted", key="acme")

    async def test_removing_from_an_unknown_limit_is_an_error(self):
        async with shop.testing():
            with raises(LimitError, "vendr", "overrides/vendor"):
                await shop.limits.remove("vendr")


@pytest.mark.asyncio
@pytest.mark.virtual_time
class TestCancel:
    async def test_running_and_waiting_tasks_of_one_key_are_cancelled(self):
        async with shop.testing():
            assert await states(await ship.submit(Order("acme"))) == ["succeeded"]
            handles = await shop.submit_many(sync.call("acme", 15) for _ in range(CANCEL_BATCH + 1))
            handles.append(await ship.submit(Order("acme")))
            others = await shop.submit_many(sync.call("globex", 15) for _ in range(2))
            await anyio.sleep(10)

            assert await shop.limits.cancel(tenant="acme") == len(handles)
            assert set(await states(*handles)) == {"cancelled"}
            assert await states(*others) == ["succeeded"] * 2
            assert (started["acme"], stopped) == (1, ["acme"])

    async def test_delayed_and_retrying_tasks_do_not_run(self):
        async with shop.testing(skip_delays=False):
            retrying = await flaky.submit("acme")
            delayed = await sync.options(delay_s=60).submit("acme")
            await anyio.sleep(10)
            await shop.limits.cancel(tenant="acme")
            assert await states(retrying, delayed) == ["cancelled"] * 2
            assert started["acme"] == 1

    async def test_later_task_runs(self):
        async with shop.testing():
            await sync.submit("acme", 15)
            await eventually(lambda: started, "the start")
            await shop.limits.cancel(tenant="acme")
            assert await (await sync.submit("acme")).result(60) == "acme"

    async def test_flow_is_cancelled_as_a_whole_and_counted_once(self):
        async with shop.testing():
            flow = await gather([sync.call("acme", 15), sync.call("acme", 15), plain.call(15)]).submit()
            other = await chain(sync.call("globex", 15), sync).submit()
            await anyio.sleep(10)
            assert await shop.limits.cancel(tenant="acme") == 1
            assert await states(flow, other) == ["cancelled", "succeeded"]
            assert started["acme"] == 1

    async def test_flow_of_a_delayed_member_is_cancelled(self):
        async with shop.testing(skip_delays=False):
            flow = await chain(sync.options(delay_s=60).call("acme"), sync).submit()
            await anyio.sleep(10)
            await shop.limits.cancel(tenant="acme")
            assert await states(flow) == ["cancelled"]
            assert not started

    @pytest.mark.parametrize(
        ("key", "mentions"),
        [({"tenat": "acme"}, ("tenat", "overrides/tenant")), ({}, ("one",)), ({"tenant": "a", "account": 1}, ("one",))],
    )
    async def test_invalid_field_is_rejected(self, key, mentions):
        async with shop.testing():
            with raises(LimitError, *mentions):
                await shop.limits.cancel(**key)
