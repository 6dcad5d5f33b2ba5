"""Tests for `fair`, weights, overrides, `Throttled` and `debounce_s`, using the test kit."""

from collections import Counter
from itertools import pairwise

import anyio
import pytest

from fogactors import Context, Service, SharedLimit, TaskReplaced, Throttled
from fogactors.bus.commands import CommandClient
from fogactors.embedded.store.registry import local_store
from fogactors.errors import TaskDefinitionError
from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.features.limits.overrides import OverrideStore
from fogactors.ops.formats import limit_text
from fogactors.ops.queues import set_paused
from tests.features.limits.test_limits import wait_for_backlog
from tests.support.errors import raises
from tests.support.polling import eventually

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


class Vendor:
    """A service whose task `call` records its starts, and raises the exceptions in `errors` first."""

    def __init__(self, run_s=0.0, **options):
        self.service = Service("shop")
        self.starts, self.errors, self.running, self.most = [], [], Counter(), Counter()

        @self.service.task(name="call", **options)
        async def call(tenant: str, number: int = 0, ctx: Context = Context()) -> tuple[int, int]:
            self.starts.append((tenant, anyio.current_time()))
            if self.errors:
                raise self.errors.pop()
            self.running.update((tenant, "all"))
            self.most |= self.running
            await anyio.sleep(run_s)
            self.running.subtract((tenant, "all"))
            return number, ctx.attempt

        self.call = call

    def testing(self, **options):
        return self.service.testing(**{"serve": ("light",), "skip_delays": False, "drain_s": 0.1, **options})

    async def submit(self, **counts):
        calls = [self.call.call(tenant, number) for tenant, count in counts.items() for number in range(count)]
        return await self.service.submit_many(calls)

    async def run(self, **counts):
        return await self.service.results(await self.submit(**counts), timeout=3600)

    async def shares(self, count, skip=10):
        """Count the tenants of the next starts."""
        first = len(self.starts) + skip
        await eventually(lambda: len(self.starts) >= first + count, f"{count} starts", 3600)
        return Counter(tenant for tenant, _ in self.starts[first : first + count])

    def gaps(self, tenant=None):
        return [b - a for a, b in pairwise(time for each, time in self.starts if tenant in (None, each))]


def overrides(fog):
    return OverrideStore(local_store(fog.store))


# -- fair


async def test_fair_keys_share_one_rate_in_turns():
    vendor = Vendor(rate="2/s", fair="tenant")
    async with vendor.testing():
        await vendor.run(ann=30, bob=5, cy=5)
    assert vendor.gaps() == pytest.approx([0.5] * 39, abs=0.02)
    assert Counter(tenant for tenant, _ in vendor.starts[:16]) == {"ann": 6, "bob": 5, "cy": 5}


async def test_fair_keys_share_one_concurrency_limit():
    vendor = Vendor(run_s=1, at_once=3, fair="tenant")
    async with vendor.testing():
        await vendor.run(ann=30, bob=6)
    assert (vendor.most["all"], vendor.most["ann"]) == (3, 3)
    assert "bob" not in dict(vendor.starts[16:])


async def test_high_priority_does_not_take_the_turns_of_other_keys():
    vendor = Vendor(rate="2/s", fair="tenant")
    async with vendor.testing(serve=("light", "heavy")):
        await vendor.service.submit_many(vendor.call.options(priority="high").call("ann") for _ in range(50))
        await vendor.service.submit_many(vendor.call.options(tier="heavy").call("bob") for _ in range(50))
        assert await vendor.shares(40) == {"ann": 20, "bob": 20}
    assert max(vendor.gaps()) < 0.6


async def test_queue_without_a_worker_delays_a_fair_limit_only_once():
    vendor = Vendor(rate="2/s", fair="tenant")
    async with vendor.testing(serve=("light", "heavy")) as fog:
        await vendor.service.submit_many(vendor.call.options(tier="heavy").call("bob") for _ in range(50))
        await wait_for_backlog(fog, 49)
        await set_paused(local_store(fog.store), CommandClient(fog.bus), ["work.shop.heavy"], paused=True)
        await vendor.run(ann=20)
    assert sum(vendor.gaps("ann")) < 19 * 0.5 + 3


async def test_key_that_submits_one_task_at_a_time_gets_only_its_share():
    vendor = Vendor(rate="2/s", fair="tenant")
    async with vendor.testing():
        await vendor.submit(ann=50, bob=50)
        for _ in range(10):
            await vendor.run(cy=1)
    assert len(vendor.starts) >= 28


async def test_shared_limit_is_fair_if_any_task_is():
    limit = SharedLimit("vendor", rate="1/s")
    vendor = Vendor(limit=limit, fair="tenant")

    @vendor.service.task(limit=limit)
    async def report() -> None:
        vendor.starts.append(("report", anyio.current_time()))

    async with vendor.testing() as fog:
        await vendor.service.submit_many(report.call() for _ in range(30))
        await vendor.submit(ann=30, bob=30)
        assert await vendor.shares(30) == {"ann": 10, "bob": 10, "report": 10}
        [backlog] = await limit_backlogs(local_store(fog.store))
    assert min(vendor.gaps()) > 0.98
    assert limit_text(backlog) == "1/s shared"
    assert backlog.wait_s == pytest.approx(backlog.waiting, abs=1)


async def test_shared_limit_cannot_mix_per_and_fair():
    limit = SharedLimit("vendor", rate="1/s")

    async def other(tenant: str) -> None: ...

    with raises(TaskDefinitionError, "per and fair"):
        Vendor(limit=limit, fair="tenant").service.task(limit=limit, per="tenant")(other)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"fair": "user"}, "fair must be a parameter name"),
        ({"fair": "tenant", "per": "tenant"}, "either per"),
        ({"debounce_s": 0}, "positive"),
        ({"debounce_s": "5"}, "positive"),
        ({"debounce_max_s": 5}, "requires debounce_s"),
        ({"debounce_s": 5, "debounce_max_s": 1}, "at least debounce_s"),
        ({"debounce_s": 5, "keep_latest": 2}, "keep_latest"),
    ],
)
async def test_invalid_options_are_rejected(options, text):
    with raises(TaskDefinitionError, text):
        Vendor(**options)


# -- overrides


@pytest.mark.parametrize(
    "options", [{"rate": "2/s", "fair": "tenant"}, {"at_once": 2, "fair": "tenant"}, {"per": "tenant"}]
)
async def test_keys_get_turns_in_proportion_to_their_weights(options):
    vendor = Vendor(run_s=1, **options)
    async with vendor.testing() as fog:
        await overrides(fog).set("shop", "call", "ann", weight=3)
        await overrides(fog).set("shop", "call", "bob", weight=2)
        await vendor.submit(ann=200, bob=200, cy=200)
        assert await vendor.shares(120, skip=60) == pytest.approx({"ann": 60, "bob": 40, "cy": 20}, abs=2)


async def test_rate_of_one_key_does_not_delay_the_other_fair_keys():
    vendor = Vendor(rate="2/s", fair="tenant")
    async with vendor.testing() as fog:
        await overrides(fog).set("shop", "call", "ann", rate="6/min")
        await vendor.run(ann=3, bob=60)
    assert min(vendor.gaps("ann")) > 9.7
    assert max(vendor.gaps()) < 0.6


async def test_rate_of_a_key_applies_after_it_was_idle():
    vendor = Vendor(per="tenant")
    async with vendor.testing() as fog:
        await overrides(fog).set("shop", "call", "ann", rate="1/min")
        await vendor.run(ann=1)
        await anyio.sleep(40)
        await vendor.run(ann=1)
    assert vendor.gaps() == pytest.approx([60], abs=0.1)


async def test_override_applies_to_waiting_tasks_until_it_is_removed():
    vendor = Vendor(rate="1/h", per="tenant")
    async with vendor.testing() as fog:
        await vendor.submit(ann=100)
        await wait_for_backlog(fog, 99)
        await overrides(fog).set("shop", "call", None, rate="1/s")
        await anyio.sleep(60.5)
        assert await overrides(fog).remove("shop", "call", None)
        await anyio.sleep(60)
    assert len(vendor.starts) == pytest.approx(61, abs=1)


async def test_concurrency_of_one_key_can_be_raised():
    vendor = Vendor(run_s=1, at_once=1, per="tenant")
    async with vendor.testing() as fog:
        await overrides(fog).set("shop", "call", "ann", at_once=3)
        await vendor.run(ann=9, bob=9)
    assert (vendor.most["ann"], vendor.most["bob"]) == (3, 1)


# -- Throttled


@pytest.mark.parametrize(
    ("options", "scope", "is_bob_paused"),
    [
        ({"per": "tenant"}, None, False),
        ({"per": "tenant"}, "limit", True),
        ({"fair": "tenant"}, None, True),
        ({"fair": "tenant"}, "key", False),
    ],
)
async def test_throttled_task_pauses_its_key_or_limit(options, scope, is_bob_paused):
    vendor = Vendor(at_once=1, **options)
    vendor.errors.append(Throttled(90, scope=scope))
    async with vendor.testing() as fog:
        handles = await vendor.submit(ann=2)
        await wait_for_backlog(fog, 2)
        await anyio.sleep(1)
        [backlog] = await limit_backlogs(local_store(fog.store))
        assert (backlog.paused_s or backlog.keys[0].paused_s) == pytest.approx(89, abs=1)
        await vendor.run(bob=1)
        assert (dict(vendor.starts)["bob"] - vendor.starts[0][1] > 89) == is_bob_paused
        assert await vendor.service.results(handles, timeout=100) == [(0, 1), (1, 1)]
    assert vendor.gaps("ann") == pytest.approx([90, 0], abs=0.5)


@pytest.mark.parametrize("options", [{}, {"rate": "1/s"}, {"rate": "1/s", "deadline_s": 10}])
async def test_throttled_task_uses_no_attempt(options):
    vendor = Vendor(**options)
    vendor.errors += [Throttled(16)] * 30
    async with vendor.testing():
        assert await vendor.run(ann=1) == [(0, 1)]
    assert vendor.gaps() == pytest.approx([16] * 30, abs=0.5)


async def test_removing_an_override_ends_a_pause():
    vendor = Vendor(rate="1/s")
    vendor.errors.append(Throttled(86400))
    async with vendor.testing() as fog:
        [handle] = await vendor.submit(ann=1)
        await anyio.sleep(5)
        assert await overrides(fog).remove("shop", "call", None)
        await handle.result(timeout=5)


# -- debounce_s


async def test_newest_task_runs_after_the_quiet_period():
    vendor = Vendor(per="tenant", debounce_s=10)
    async with vendor.testing():
        handles = []
        for number in range(5):
            await anyio.sleep(8)
            handles.append(await vendor.call.submit("ann", number))
        submitted_at = anyio.current_time()
        assert await handles[-1].result(timeout=60) == (4, 1)
        with pytest.raises(TaskReplaced):
            await handles[0].result(timeout=1)
    assert vendor.starts == [("ann", pytest.approx(submitted_at + 10, abs=0.1))]


async def test_busy_key_runs_after_the_longest_wait():
    vendor = Vendor(per="tenant", debounce_s=10, debounce_max_s=29)
    async with vendor.testing():
        for number in range(50):
            await vendor.call.submit("ann", number)
            await anyio.sleep(2)
    assert vendor.gaps() == pytest.approx([30, 30], abs=0.1)
