"""Flows, schedules and cancellations after the store is erased or restored, or when one record is corrupt."""

import dataclasses
from datetime import UTC, datetime, timedelta

import anyio
import pytest
from msgspec import structs

from fogactors import Service, chain, gather
from fogactors.bus.base import Message
from fogactors.embedded.store.registry import local_store
from fogactors.errors import ResultTimeout, TaskCancelled, TaskFailed
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.flows.events import FlowLost
from fogactors.features.flows.model import END, FlowHead, FlowNode
from fogactors.features.flows.store import FlowStore
from fogactors.features.schedules import scheduler
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.features.schedules.rules import RunSubmitted
from fogactors.features.schedules.store import ScheduleStore
from fogactors.store.connect import create_store
from fogactors.store.loss import marked_flow_id
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.events import StoreDataLost, TaskFinished
from fogactors.testing import eventually
from fogactors.util.timings import Timings
from fogactors.wire import decode, encode
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.topology import DLX, RESULTS, RESULTS_PENDING, RETRY_STEPS_S
from tests.features.flows.shop import Size, alone, hold, note, paged_total, seen, shop, times, total
from tests.support.backup import backup
from tests.support.errors import raises
from tests.support.outages import outages

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

FAST = Timings(loss_poll_s=0.02, loss_mark_s=0.0, flow_repair_s=0.02, result_poll_s=0.02, flow_cache_s=0.0)


@pytest.fixture(autouse=True)
def clear_seen():
    seen.clear()


async def reach(gate: str) -> None:
    await eventually(lambda: f"at {gate}" in seen, f"a step at {gate}", timeout=30)


async def confirmed(fog, step_id: str) -> None:
    flow_id, _, number = step_id.rpartition(".")
    await eventually(lambda: fog.store.execute("ZSCORE", f"fog:flow:{flow_id}:taken", number) == b"inf", "the confirm")


def stranger(fog) -> Submitter:
    """Return a client that has never used the store."""
    return Submitter(fog.bus, create_store(fog.url, "stranger"), fog.tiers, CLIENT_HOOKS)


# -- flows


@pytest.mark.real_time
@pytest.mark.parametrize("is_running", [True, False])
async def test_step_of_erased_flow_fails_the_flow(is_running):
    async with shop.testing(roles=("tier-executor",), skip_delays=False, timings=FAST) as fog:
        handle = await chain(hold.options(delay_s=None if is_running else 16).call("a"), times).submit()
        if is_running:
            await reach("a")
        else:
            await eventually(lambda: fog.ready("retry.4") + fog.ready("retry.16") == 1, "the delay")
        fog.store.delete("*")
        seen.append("open a")
        fog.advance(16)
        await fog.recorder.wait_for(FlowLost, flow_id=handle.id)
        assert fog.store.result(handle.id).error.type == "FlowLost"


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("state", "code", "expected"),
    [
        ("succeeded", None, "failed"),
        ("failed", None, "failed"),
        ("cancelled", None, "failed"),
        ("cancelled", "flow_cancelled", "cancelled"),
    ],
)
async def test_pending_result_finishes_its_erased_flow(state, code, expected):
    async with shop.testing(roles=("dlq-reaper",), timings=FAST) as fog:
        handle = await chain(times.call(1), times).submit()
        fog.store.delete("*")
        result = TaskResult(task_id=f"{handle}.1", name="times", state=state, code=code, finished=fog.now())
        await fog.bus.publish(RESULTS, RESULTS_PENDING, Message(encode(result), type="result"))
        await eventually(lambda: fog.store.result(handle.id), "the flow's outcome", 30)
        assert fog.store.result(handle.id).state == expected


async def test_step_that_finishes_during_the_outage_fails_its_erased_flow():
    async with shop.testing(timings=structs.replace(FAST, retry_s=0.05)) as fog:
        handle = await chain(hold.call("a"), times).submit()
        await reach("a")
        fog.store.delete("*")
        fog.store.unavailable = True
        seen.append("open a")
        await fog.recorder.wait_for(TaskFinished)
        await fog.wait_idle()
        fog.store.unavailable = False
        await fog.recorder.wait_for(FlowLost, flow_id=handle.id)


@pytest.mark.real_time
async def test_step_dead_lettered_by_the_broker_fails_its_erased_flow():
    async with shop.testing(roles=("dlq-reaper",), timings=FAST) as fog:
        handle = await chain(times.call(1), times).submit()
        fog.store.delete("*")
        step = TaskMessage(id=f"{handle}.1", name=times.name, created=fog.now(), causation_id=handle.id)
        await fog.bus.publish(DLX, "step", Message(encode(step), type="task"))
        await fog.recorder.wait_for(FlowLost, flow_id=handle.id)


async def test_step_reveals_loss_that_no_process_witnessed(monkeypatch):
    async with shop.testing(roles=("tier-executor",), timings=FAST) as fog:
        # No client remembers this mark, which is from before the store's first one.
        monkeypatch.setattr(
            "fogactors.features.flows.submit.marked_flow_id", lambda unique, _: marked_flow_id(unique, 1)
        )
        handle = await chain(hold.call("a"), times).submit()
        await reach("a")
        fog.store.delete(f"fog:flow:{handle}*")
        seen.append("open a")
        await fog.recorder.wait_for(StoreDataLost)


@pytest.mark.real_time
async def test_waiting_handle_reports_erased_flow():
    async with shop.testing(roles=(), timings=FAST) as fog:
        handle = await chain(times.call(1)).submit()

        async def erase_during_wait() -> None:
            await anyio.wait_all_tasks_blocked()
            fog.store.delete("*")

        async with anyio.create_task_group() as group:
            group.start_soon(erase_during_wait)
            with raises(TaskFailed, type="FlowLost"):
                await handle.result(30)


async def test_expired_flow_is_not_reported_as_lost():
    async with shop.testing(timings=FAST) as fog:
        await eventually(lambda: fog.store.keys("fog:loss:marks"), "a mark")
        fog.store.delete("*")  # An earlier loss must not matter.
        await fog.recorder.wait_for(StoreDataLost)
        handle = await chain(times.call(1)).submit()
        await handle.result(30)
        await eventually(lambda: not fog.store.keys("fog:flow:due"), "the closed flow")
        fog.store.delete(f"*{handle.id}*")
        async with stranger(fog) as client:
            with pytest.raises(ResultTimeout):
                await client.results.wait(handle.id, 0.2)


async def test_client_that_saw_a_flow_finish_does_not_report_it_lost():
    async with shop.testing(roles=("tier-executor",), timings=FAST) as fog:
        handle = await chain(times.call(1)).submit()
        await handle.result(30)
        await eventually(lambda: not fog.store.keys("fog:flow:due"), "the closed flow")
        fog.store.delete("*")
        with pytest.raises(ResultTimeout):
            await handle.outcome(0.2)


async def test_client_that_saw_a_flow_fail_reports_its_loss_after_a_resume():
    async with shop.testing(roles=("tier-executor",), timings=FAST) as fog:
        fog.fail_next(times, OSError)
        handle = await chain(times.call(1)).submit()
        assert (await handle.outcome(30)).state == "failed"
        await eventually(lambda: not fog.store.keys("fog:flow:due"), "the closed flow")
        await FlowStore(local_store(fog.store)).resume(handle.id)  # No step is published that could reveal the loss.
        fog.store.delete("*")
        with raises(TaskFailed, type="FlowLost"):
            await handle.result(10)


async def test_erased_flow_that_was_cancelled_after_a_resume_stays_cancelled():
    async with shop.testing(roles=(), timings=FAST) as fog:
        handle = await chain(times.call(1)).submit()
        fog.store.delete("*")
        await local_store(fog.store).restore_cancelled({handle.id: 1})
        with pytest.raises(TaskCancelled):
            await handle.result(30)


async def test_erased_flow_that_was_cancelled_stays_cancelled():
    async with shop.testing(roles=(), timings=FAST) as fog:
        handle = await chain(times.call(1)).submit()
        await handle.cancel()
        fog.store.delete("*")
        with pytest.raises(TaskCancelled):
            await handle.result(30)


async def test_restored_flow_repeats_the_steps_that_finished_after_the_backup():
    async with shop.testing(timings=FAST) as fog:
        # The delay registers the attempt, and the restored registration must not block the repeat.
        handle = await chain(hold.options(delay_s=1).call("a"), times).submit()
        await reach("a")
        await confirmed(fog, f"{handle}.1")
        restore = backup(fog.store)
        seen.append("open a")
        await handle.result(30)
        await fog.scheduler.store.loss.mark()
        restore()
        assert await handle.result(30) == 2


@pytest.mark.parametrize("has_marks", [False, True])
@pytest.mark.parametrize(
    ("until_hours", "detected_hours"), [(-2, -2), (-2, 0), (2, -2)], ids=["prompt", "late", "ahead"]
)
async def test_reaper_reopens_only_flows_from_before_the_loss(has_marks, until_hours, detected_hours):
    async with shop.testing(roles=("dlq-reaper",), timings=FAST) as fog:
        store, now, hour = local_store(fog.store), datetime.now(UTC), 3600 * 10**6
        until, detected = (int(now.timestamp() * 10**6) + hours * hour for hours in (until_hours, detected_hours))
        keys = []
        for name, mark, hours in (("after", until, -1), ("before", until - 1, -3)):
            flow_id = marked_flow_id(name, mark if has_marks else None)
            head = FlowHead(id=flow_id, name="flow", created=now + timedelta(hours=hours), correlation_id="c")
            await FlowStore(store).add(head, [FlowNode(number=1, slot=END, after=2)], 600)  # The step is never ready.
            keys.append(f"fog:flow:{flow_id}")
        # The second loss is handled only after the reaper has visited every flow for the first.
        for number in range(2):
            fog.store.execute("HDEL", keys[1], "reopened")
            fog.store.execute("ZADD", "fog:loss:events", until + number, f"1 {until} {detected + number}")
            await eventually(lambda: fog.store.execute("HGET", keys[1], "reopened"), "the reopened flow")
        assert not fog.store.execute("HGET", keys[0], "reopened")


@pytest.mark.parametrize("latest_period", ["1 50", "300 400"], ids=["earlier", "later"])
async def test_reaper_handles_a_loss_that_is_not_the_latest(latest_period):
    async with shop.testing(roles=("dlq-reaper",), timings=FAST) as fog:
        store, flow_id = local_store(fog.store), marked_flow_id("a-1", 100)
        head = FlowHead(id=flow_id, name="flow", created=fog.now(), correlation_id="c")
        await FlowStore(store).add(head, [FlowNode(number=1, slot=END, after=2)], 600)  # The step is never ready.
        fog.store.execute("ZADD", "fog:loss:events", 500, "100 200 500", 600, f"{latest_period} 600")
        await eventually(lambda: fog.store.execute("HGET", f"fog:flow:{flow_id}", "reopened"), "the reopened flow")
        fog.store.delete("fog:flow:*")  # The flow has finished and expired.
        assert await store.loss.erased(flow_id) is None


@pytest.mark.parametrize("last", [total, paged_total])
async def test_step_ahead_of_restored_flow_waits_for_its_input(last):
    async with shop.testing(skip_delays=False, timings=FAST) as fog:
        handle = await gather([hold.call("a")], into=last.options(delay_s=16)).submit()
        await reach("a")
        await confirmed(fog, f"{handle}.1")
        restore = backup(fog.store)
        seen.append("open a")
        await confirmed(fog, f"{handle}.2")
        await eventually(lambda: fog.ready("retry.4") + fog.ready("retry.16") == 1, "the delay")
        await fog.scheduler.store.loss.mark()
        seen.clear()
        restore()
        await reach("a")

        async def is_postponed() -> bool:
            waiting = [each for step in RETRY_STEPS_S for each in await fog.peek(f"retry.{step}")]
            fog.advance(60)
            return any(decode(each.body, TaskMessage).hops > 3 for each in waiting)

        await eventually(is_postponed, "several deliveries of the step", timeout=30)
        seen.append("open a")
        await eventually(lambda: fog.advance(60) or fog.store.result(handle.id), "the result")
        assert await handle.result(30) == 1


# -- cancellations


@pytest.mark.parametrize("stops", [False, True])
async def test_worker_writes_back_cancellations(stops):
    timings = Timings(loss_poll_s=600 if stops else 0.02, loss_mark_s=600 if stops else 0)
    async with shop.testing(roles=("tier-executor",), skip_delays=False, timings=timings) as fog:
        handle = await note.options(delay_s=600).submit("never")
        await handle.cancel()
        fog.store.delete("*")
        if stops:
            await fog.stop()
        await eventually(lambda: fog.store.keys("fog:cancelled"), "the cancellation")
        assert await local_store(fog.store).cancelled() == {handle.id: 0}


# -- schedules


def ticker(**options):
    service = Service("shop")

    @service.task
    async def tick() -> None:
        await hold("tick")

    return service, lambda: service.schedules.add("tick", tick.call(), seconds=10, **options)


def worker_at(fog, offset_s: list[float]):
    """Return a scheduler whose clock is `offset_s[0]` seconds ahead of the store's."""
    store = create_store(fog.url, "worker")
    client = ScheduleClient(store, lambda: store.clock.now() + timedelta(seconds=offset_s[0]))
    return dataclasses.replace(fog.scheduler, store=store, client=client)


async def test_restored_schedule_does_not_repeat_due_times():
    service, add = ticker(overlap="allow", missed="all")
    async with service.testing(roles=(), start=datetime.now(UTC) - timedelta(seconds=100)) as fog:
        await add()
        restore, offset_s = backup(fog.store), [-50.0]
        await worker_at(fog, offset_s).tick()
        before = len(fog.recorder.of(RunSubmitted))
        restore()
        fog.store.execute("SET", "fog:loss:restored", "now")
        offset_s[0] = 30.0
        await worker_at(fog, offset_s).tick()
        detected = (await local_store(fog.store).loss.check()).detected
        later = [datetime.fromisoformat(each.due) for each in fog.recorder.of(RunSubmitted)[before:]]
        assert before
        assert min(later) > detected


async def test_restored_schedule_does_not_wait_for_finished_run():
    service, add = ticker()
    async with service.testing(roles=(), start=datetime.now(UTC) - timedelta(seconds=100)) as fog:
        await add()
        offset_s = [-50.0]
        worker = worker_at(fog, offset_s)
        await worker.tick()
        restore = backup(fog.store)
        await worker.store.loss.mark()
        restore()
        offset_s[0] = 30.0
        await worker.tick()
        assert len(fog.recorder.of(RunSubmitted)) == 2


@pytest.mark.parametrize("is_removed", [False, True])
async def test_worker_writes_back_erased_schedule_unless_it_was_removed(is_removed):
    service, add = ticker()
    async with service.testing(roles=()) as fog:
        await add()
        await service.schedules.pause("tick")
        worker = worker_at(fog, offset_s := [0.0])
        await worker.store.loss.mark()
        await worker.tick()
        if is_removed:
            await service.schedules.remove("tick")
        for is_erased in (False, True):
            if is_erased:
                fog.store.delete("*")
            offset_s[0] += scheduler.CONFIRM.total_seconds()
            await worker.tick()
        assert [each.is_paused for each in await service.schedules.list()] == ([] if is_removed else [True])


@pytest.mark.parametrize("method", ["get", "swap"])
async def test_schedule_erased_during_a_tick_is_written_back(method, monkeypatch):
    service, add = ticker()
    async with service.testing(roles=()) as fog:
        await add()
        worker = worker_at(fog, offset_s := [0.0])
        await worker.store.loss.mark()
        await worker.tick()

        async def erase_first(_, *args):
            monkeypatch.undo()
            fog.store.delete("*")
            return await getattr(ScheduleStore(worker.store), method)(*args)

        monkeypatch.setattr(ScheduleStore, method, erase_first)
        offset_s[0] += 10
        for _ in range(2):
            await worker.tick()
        assert len(await service.schedules.list()) == 1


# -- corrupt records


@pytest.mark.parametrize("flow_id", [b"%d.flow", b"\xff%d.flow"])
async def test_corrupt_flows_do_not_block_the_reaper(flow_id):
    async with shop.testing(roles=("dlq-reaper",), timings=FAST) as fog:
        for number in range(20):
            fog.store.execute("SET", b"fog:flow:" + flow_id % number, "x")
            fog.store.execute("ZADD", "fog:flow:due", 0, flow_id % number)
        handle = await chain(times.call(1), times).submit()
        step = TaskResult(task_id=f"{handle}.1", name="", state="cancelled", finished=fog.now())
        await local_store(fog.store).cancel(step)
        assert (await handle.outcome(10)).state == "failed"


@pytest.mark.parametrize("suffix", ["", ":pending", ":taken"])
async def test_corrupt_flow_fails(suffix):
    async with shop.testing(timings=FAST) as fog:
        handle = await chain(hold.call("a"), times).submit()
        await confirmed(fog, f"{handle}.1")
        fog.store.execute("SET", f"fog:flow:{handle}{suffix}", "x")
        seen.append("open a")
        with raises(TaskFailed, "corrupt", type="FlowLost"):
            await handle.result(10)
        assert not outages(fog.recorder, "results")


async def test_corrupt_limit_does_not_block_its_tasks():
    async with shop.testing(skip_delays=False, timings=FAST) as fog:
        seen.append("open 1")
        await (await alone.submit(Size(1))).result(10)
        fog.store.execute("SET", "fog:limit:states", "x")
        await (await alone.submit(Size(1))).result(10)


@pytest.mark.parametrize("damage", ["missing", "wrong type", "not JSON", "time zone", "not UTF-8"])
async def test_corrupt_schedules_do_not_block_others(damage, monkeypatch):
    monkeypatch.setattr(scheduler, "PAGE", 1)
    service, add = ticker()
    async with service.testing(roles=()) as fog:
        await add()
        body = fog.store.execute("HGET", "fog:schedule:state:shop/tick", "body")
        bad = b"shop/\xff" if damage == "not UTF-8" else b"shop/bad"
        fog.store.execute("ZADD", "fog:schedule:wake:shop", 0, bad)
        fog.store.execute("ZADD", "fog:schedule:ids", 0, bad)
        if damage == "wrong type":
            fog.store.execute("SET", b"fog:schedule:state:" + bad, "x")
        elif damage != "missing":
            body = body.replace(b'"every_s":10', b'"cron":"x","tz":"x"') if damage == "time zone" else b"x"
            fog.store.execute("HSET", b"fog:schedule:state:" + bad, "body", body, "revision", "a")
        fog.advance(10)
        for _ in range(2):
            await fog.scheduler.tick()
        assert {each.schedule for each in fog.recorder.of(RunSubmitted)} == {"shop/tick"}
        assert "shop/tick" in [each.id for each in await service.schedules.list()]
