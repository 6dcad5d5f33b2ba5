"""Test result retention, and the behavior of tasks when the store is low on memory."""

from functools import partial

import pytest

from fogactors import Context, Retry, Service, chain, gather
from fogactors.bus.base import Message
from fogactors.embedded.store.registry import local_store
from fogactors.errors import ResultExpired, ResultTimeout, StoreFull, TaskDefinitionError, TaskFailed, TaskResultError
from fogactors.roles.dlq.budget_keeper import HeldResultsAtLimit
from fogactors.store.budget import LIVE_SHARE
from fogactors.tasks.events import MessageRetried, ResultsDelayed, ResultsNotHeld, TaskFinished, TaskStarted
from fogactors.testing import eventually
from fogactors.util.timings import Timings
from fogactors.wire.codec import encode
from fogactors.wire.messages import TaskResult
from fogactors.wire.topology import RESULTS, RESULTS_PENDING
from tests.support.outages import outages
from tests.support.timings import fast

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

shop = Service("shop")
HOUR = 3600


@shop.task
async def page(size: int) -> str:
    return "x" * size


@shop.task(result_ttl=HOUR)
async def report(fails: bool = False) -> int:
    if fails:
        raise ValueError("planned")
    return 7


def ttl_s(fog, task_id: str) -> int:
    return fog.store.execute("TTL", f"fog:result:{task_id}")


@pytest.mark.parametrize("fails", [False, True])
async def test_task_sets_the_ttl_of_its_result(fails):
    async with shop.testing() as fog:
        handles = await shop.submit_many([page.call(1), report.call(fails)] * 5)
        for handle in handles:
            await handle.outcome(30)
        assert [round(ttl_s(fog, handle) / HOUR) for handle in handles] == [24, 1] * 5


async def test_result_ttl_applies_to_result_delayed_by_store_outage():
    async with shop.testing(timings=fast()) as fog:
        fog.store.unavailable = True
        handle = await report.submit()
        await eventually(lambda: outages(fog.recorder, "results"), "the outage", 30)
        fog.store.unavailable = False
        await handle.result(timeout=30)
        assert ttl_s(fog, handle) > 900


async def test_flow_uses_result_ttl_of_its_last_step():
    async with shop.testing() as fog:
        flow = await gather([page.call(1)], into=report.call()).submit()
        await flow.result(timeout=30)
        assert ttl_s(fog, flow) > 900


@pytest.mark.parametrize(("last", "expected_s"), [(report.call(), HOUR), (gather([report.call()]), 24 * HOUR)])
async def test_result_of_failed_flow_is_kept_as_long_as_a_successful_one(last, expected_s):
    async with shop.testing() as fog:
        flow = await chain(report.options(result_ttl=60).call(fails=True), last).submit()
        assert (await flow.outcome(30)).state == "failed"
        await eventually(lambda: not fog.store.keys("fog:flow:due"), "the flow to be closed", 30)
        assert ttl_s(fog, flow) == pytest.approx(expected_s, abs=60)


@pytest.mark.parametrize("value", [0, -1, "60", True, float("nan")])
async def test_invalid_result_ttl_is_rejected(value):
    with pytest.raises(TaskDefinitionError, match="result_ttl"):
        page.options(result_ttl=value)


async def test_child_result_is_kept_until_its_parent_succeeds():
    service, seen = Service("other"), []

    @service.task
    async def child() -> int:
        return 7

    @service.task(retry=1)
    async def parent(ctx: Context = Context()) -> str:
        handle = await ctx.step("child", child.submit)
        await handle.result(timeout=30)
        seen.append(ttl_s(fog, handle))
        if ctx.attempt == 1:
            raise Retry(delay_s=1)
        return handle.id

    async with service.testing() as fog:
        child_id = await (await parent.submit()).result(timeout=30)
        assert min(seen) > 24 * HOUR
        await eventually(lambda: 0 < ttl_s(fog, child_id) <= 24 * HOUR, "the release", 30)


async def test_cancelling_between_attempts_releases_steps_and_holds():
    service = Service("other")

    @service.task
    async def child() -> None: ...

    @service.task(retry=1)
    async def parent(ctx: Context = Context()) -> None:
        await ctx.step("child", child.submit)
        raise Retry(delay_s=60)

    async with service.testing(skip_delays=False) as fog:
        handle = await parent.submit()
        await eventually(lambda: fog.recorder.of(MessageRetried), "the retry", 30)
        await handle.cancel()
        fog.advance(60)
        await eventually(lambda: not fog.store.keys("fog:hold:*"), "the release", 30)
        assert fog.store.execute("TTL", f"fog:steps:{handle}") <= 24 * HOUR


async def test_result_is_kept_while_running_task_has_an_unread_handle():
    service = Service("other")

    @service.task(result_ttl=0.2)
    async def child() -> int:
        return 7

    @service.task
    async def parent() -> int:
        dropped = (await child.submit()).id
        handle = await child.options(delay_s=HOUR).submit()
        await eventually(lambda: fog.store.keys("fog:hold:on:*"), "the hold", 30)
        assert fog.store.keys("fog:hold:on:*") == [f"fog:hold:on:{handle}"], dropped
        await handle.cancel()
        return ttl_s(fog, handle)

    async with service.testing(timings=fast(executor_tick_s=0.02), skip_delays=False) as fog:
        assert await (await parent.submit()).result(timeout=30) > 900
        await eventually(lambda: not fog.store.keys("fog:hold:*"), "the release", 30)


async def test_failed_hold_is_retried():
    service = Service("other")

    @service.task(result_ttl=0.2)
    async def child() -> None: ...

    @service.task
    async def parent() -> None:
        fog.store.execute("HSET", "fog:budget:usage", "held_results", 1 << 40)
        handle = await child.options(delay_s=HOUR).submit()
        await eventually(lambda: fog.recorder.of(ResultsNotHeld), "the failure", 30)
        fog.store.execute("HDEL", "fog:budget:usage", "held_results")
        await eventually(lambda: fog.store.keys(f"fog:hold:on:{handle}"), "the hold", 10)

    async with service.testing(timings=fast(executor_tick_s=0.02), skip_delays=False) as fog:
        await (await parent.submit()).result(timeout=60)
        assert len(fog.recorder.of(ResultsNotHeld)) == 1


async def test_reaper_logs_that_results_could_not_be_held():
    async with shop.testing(timings=fast(budget_s=0.1)) as fog:
        fog.store.execute("HSET", "fog:budget:usage", "held_results", 1 << 40)
        with pytest.raises(StoreFull):
            await local_store(fog.store).holds.hold("parent", ["a-1"], HOUR)
        await eventually(lambda: fog.recorder.of(HeldResultsAtLimit), "the warning", 30)


async def expired_handle(fog, kind: str):
    """Run a task or a flow, delete its result, and return a new handle for it."""
    handle = await (gather([page.call(1)]).submit() if kind in ("flow", "step") else report.submit(kind == "failure"))
    await handle.outcome(timeout=30)
    await eventually(lambda: not fog.store.keys("fog:flow:due"), "the flow to be closed", 30)
    fog.store.delete(f"*:{handle}*")
    return shop.handle(f"{handle}.1" if kind == "step" else handle.id)


@pytest.mark.parametrize("kind", ["success", "failure", "flow", "step"])
async def test_cancel_does_not_replace_an_expired_result(kind):
    async with shop.testing() as fog:
        handle = await expired_handle(fog, kind)
        assert (await handle.cancel()).state == "result_expired"
        assert fog.store.result(handle) is None


async def test_progress_stops_at_an_expired_result():
    async with shop.testing() as fog:
        statuses = (await expired_handle(fog, "success")).progress()
        assert (await anext(statuses)).state == "result_expired"
        assert await anext(statuses, None) is None


async def test_waiting_for_an_expired_result_fails_before_the_timeout():
    async with shop.testing(timings=fast(result_poll_s=0.02)) as fog:
        handle = await expired_handle(fog, "success")
        with pytest.raises(ResultExpired, match=handle.id):
            await handle.result(timeout=30)


async def test_forgotten_flow_cannot_be_cancelled():
    async with shop.testing() as fog:
        flow = await expired_handle(fog, "flow")
        fog.store.delete("fog:finished:*")
        with pytest.raises(TaskResultError, match="expired"):
            await flow.cancel()
        assert fog.store.result(flow) is None


async def test_flow_started_in_a_step_is_held():
    service = Service("other")

    @service.task
    async def child() -> int:
        return 7

    @service.task
    async def parent(ctx: Context = Context()) -> int:
        flow = await ctx.step("flow", gather([child.call()]).submit)
        await flow.result(timeout=30)
        return ttl_s(fog, flow)

    async with service.testing() as fog:
        assert await (await parent.submit()).result(timeout=30) > 24 * HOUR


async def test_expired_gather_results_are_reported_as_expired():
    async with shop.testing() as fog:
        flow = await gather([page.call(1)]).submit()
        await flow.result(timeout=30)
        fog.store.delete(f"fog:flow:{flow}*")
        with pytest.raises(TaskResultError, match="expired"):
            await flow.result(timeout=30)


@pytest.mark.expensive
async def test_worker_stops_taking_tasks_until_the_store_has_memory():
    def waited_at() -> bytes | None:
        return fog.store.execute("HGET", "fog:budget:usage", "waited_at")

    def has_waited_again(before: bytes | None) -> bool:
        return waited_at() != before

    # With this many tasks, a slow event loop could exceed the default timeout, which counts as an outage.
    # Without a reaper, a result that was sent to `results.pending` would never arrive.
    async with shop.testing(timings=Timings(store_timeout_s=30), roles=("tier-executor",)) as fog:
        fog.store.max_memory = 1 << 20
        handles = await shop.submit_many([page.call(5000)] * 1500)
        for _ in range(3):  # Each poll updates the time of the last wait.
            await eventually(partial(has_waited_again, waited_at()), "another poll", 30)
        assert len(fog.recorder.of(TaskStarted)) < 1000
        fog.store.max_memory = 100 << 20
        for handle in handles:
            await handle.result(timeout=30)
        assert not outages(fog.recorder, "results")
        assert fog.recorder.of(ResultsDelayed)


async def test_flow_with_too_many_results_fails_with_clear_error():
    async with shop.testing() as fog:
        fog.store.max_memory = 4 << 20
        flow = await gather(page.call(60_000) for _ in range(25)).submit()
        with pytest.raises(TaskFailed, match=r"StoreFull.*4\.0 MiB"):
            await flow.result(timeout=30)


def without_recount(**changes: float) -> Timings:
    """Return timings in which the reaper never corrects the usage that `limit_flows` sets, even on a slow machine."""
    return fast(store_timeout_s=30, budget_s=HOUR, **changes)


def limit_flows(fog, size: int) -> None:
    """Limit flows to `size` bytes, and leave enough memory for results that no test has to wait for eviction."""
    fog.store.max_memory = limit = 100 << 20
    fog.store.execute("HSET", "fog:budget:usage", "idempotency_keys", round(LIVE_SHARE * limit) - size)


@pytest.mark.expensive
async def test_backlog_of_flows_drains_without_failures():
    # All first steps precede the second steps in one queue, and the pending results exceed the reaper's prefetch.
    async with shop.testing(timings=without_recount(flow_repair_s=0.02), skip_delays=False) as fog:
        limit_flows(fog, 2 << 20)
        flow = chain(page.options(delay_s=HOUR).call(30_000), report.options(delay_s=24 * HOUR).call())
        handles = [await flow.submit() for _ in range(170)]
        await eventually(lambda: fog.advance(600) or fog.ready("results.pending"), "waiting results", 60)
        await eventually(lambda: fog.advance(6 * HOUR) or not fog.store.keys("fog:flow:due"), "all flows", 60)
        assert {(await handle.outcome(30)).state for handle in handles} == {"succeeded"}
        assert fog.recorder.of(ResultsDelayed)


@pytest.mark.expensive
async def test_waiting_step_results_do_not_block_other_pending_results():
    async with shop.testing(timings=without_recount(), skip_delays=False) as fog:
        limit_flows(fog, 1 << 20)
        pages = gather([page.options(delay_s=60).call(10_000)] * 40)
        for _ in range(7):
            await chain(pages, report.options(delay_s=1000 * HOUR).call()).submit()
        await eventually(lambda: fog.advance(10) or fog.ready("results.pending"), "waiting results", 60)
        fog.store.unavailable = True
        handle = await page.submit(1)
        await fog.recorder.wait_for(TaskFinished, task_id=handle.id, timeout=30)
        fog.store.unavailable = False
        await eventually(lambda: fog.store.result(handle), "the result", 30)


async def stall_flows(fog, count: int) -> list:
    """Run the first step of `count` flows, of which about 20 fit in memory. Return the flows whose results wait."""
    limit_flows(fog, 1 << 20)
    flow = chain(page.options(delay_s=60).call(30_000), report.options(delay_s=1000 * HOUR).call())
    handles = [await flow.submit() for _ in range(count)]
    await eventually(lambda: fog.advance(10) or len(fog.recorder.of(TaskFinished)) == count, "the first steps", 60)
    return [handle for handle in handles if not fog.store.result(f"{handle.id}.1")]


@pytest.mark.expensive
async def test_reaper_does_not_pause_before_it_has_seen_every_result():
    async with shop.testing(timings=without_recount(retry_s=1000 * HOUR), skip_delays=False) as fog:
        await stall_flows(fog, 140)
        other = TaskResult(task_id="a-1", name="t", state="succeeded", finished=fog.now())
        await fog.bus.publish(RESULTS, RESULTS_PENDING, Message(encode(other), type="result"), timeout=30)
        fog.cut("dlq-reaper")  # This ends the current pause.
        await eventually(lambda: fog.store.result("a-1"), "the result", 30)


@pytest.mark.expensive
async def test_waiting_results_are_recorded_while_the_broker_rejects_publishes():
    async with shop.testing(timings=fast(store_timeout_s=30), skip_delays=False) as fog:
        waiting = await stall_flows(fog, 30)
        assert waiting
        marker = ("HDEL", "fog:budget:usage", "flow_waited_at")
        for _ in range(3):  # Wait until the reaper is retrying the results.
            await eventually(lambda: fog.store.execute(*marker), "a waiting result", 30)
        fog.broker.faults.reject(RESULTS_PENDING, times=10**9)
        fog.store.max_memory *= 2
        await eventually(lambda: all(fog.store.result(f"{each.id}.1") for each in waiting), "the results", 30)


@pytest.mark.expensive
async def test_timeout_of_a_waiting_flow_mentions_memory():
    async with shop.testing(timings=fast(store_timeout_s=30), skip_delays=False) as fog:
        handle, *_ = await stall_flows(fog, 30)
        for _ in range(100):  # The client reads the memory usage in the background.
            with pytest.raises(ResultTimeout) as timeout:
                await handle.result(timeout=0.3)
            if "low on memory" in str(timeout.value):
                return
        raise timeout.value


@pytest.mark.expensive
async def test_submitting_an_oversized_flow_raises_and_fails_it():
    async with shop.testing() as fog:
        fog.store.max_memory = 2 << 20
        with pytest.raises(StoreFull, match="the flow needs"):
            await gather(page.call(1) for _ in range(5000)).submit()
        await eventually(lambda: not fog.store.keys("fog:flow:due"), "the flow to be closed", 30)
