"""Tests for `sleep`, `wait_for`, `run` and signals, using the test kit."""

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta

import anyio
import pytest

from fogactors import (
    Context,
    File,
    RetryPolicy,
    Service,
    SignalRejected,
    TaskCancelled,
    TaskFailed,
    UsageError,
    WaitTimeout,
    chain,
    gather,
)
from fogactors.features.deadletters.replay import replay_of
from fogactors.features.limits.hooks import LimitHooks
from fogactors.store import Store
from fogactors.store.clock import Clock
from fogactors.tasks.events import TaskSuspended
from fogactors.testing.clock import SkewedClock
from tests.support.errors import raises
from tests.support.polling import eventually

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

DAY_S = 86_400


@dataclass
class Decision:
    delay_s: int


class Shop:
    """A service with a workflow, and a child task that runs until `go` is set."""

    def __init__(self, **options):
        self.service = Service("shop")
        self.calls, self.go = [], anyio.Event()

        @self.service.task
        async def summarize(text: str) -> str:
            self.calls.append("summarize")
            await self.go.wait()
            if text == "bad":
                raise ValueError("unreadable")
            return text.upper()

        async def post(draft: str) -> str:
            self.calls.append("post")
            return f"posted {draft}"

        @self.service.task(**options)
        async def publish(document: str, ctx: Context = Context()) -> tuple[str, int]:
            try:
                draft = await ctx.run("draft", summarize.call(document))
                decision = await ctx.wait_for("approval", Decision, timeout=timedelta(minutes=10))
                await ctx.sleep("embargo", decision.delay_s)
            except Exception as error:
                self.calls.append(type(error).__name__)
                raise
            return await ctx.step("post", post, draft), ctx.attempt

        self.summarize, self.publish = summarize, publish

    def testing(self, **options):
        return self.service.testing(**{"skip_delays": False, "drain_s": 0.1, **options})

    async def until_approval(self, document="a"):
        self.go.set()
        handle = await self.publish.submit(document)
        await waits_for(handle, "approval")
        return handle


async def waits_for(handle, text):
    async def is_waiting():
        status = await handle.status()
        return status.state == "waiting" and text in status.note

    await eventually(is_waiting, f"a task that waits for {text}", 60)


@pytest.mark.parametrize("options", [{}, {"at_once": 1}, {"time_limit": 5, "deadline_s": 5}, {"unique": "args"}])
async def test_workflow_runs_each_part_once_in_one_attempt(options):
    shop = Shop(**options)
    async with shop.testing() as fog:
        handle = await shop.until_approval()
        await anyio.sleep(300)
        await handle.signal("approval", Decision(delay_s=60))
        signalled_at = anyio.current_time()
        assert await handle.result(timeout=100) == ("posted A", 1)
        assert anyio.current_time() - signalled_at == pytest.approx(60, abs=0.5)
        assert not fog.dead_letters
    assert shop.calls == ["summarize", "post"]


async def test_suspended_tasks_hold_no_slot_or_permit():
    shop = Shop(at_once=1)
    async with shop.testing() as fog:
        for _ in range(30):
            await shop.until_approval()
        assert (await fog.load()).cpu_used == 0


async def test_signal_may_arrive_before_the_wait():
    shop = Shop()
    async with shop.testing():
        handle = await shop.publish.options(delay_s=5).submit("a")
        await handle.signal("approval", Decision(0))
        shop.go.set()
        assert await handle.result(timeout=10) == ("posted A", 1)


async def test_wait_times_out_and_rejects_a_late_signal():
    shop = Service("shop")

    @shop.task
    async def ask(ctx: Context = Context()) -> None:
        with pytest.raises(WaitTimeout):
            await ctx.wait_for("answer", timeout=30)
        await ctx.sleep("rest", 30)

    async with shop.testing(skip_delays=False):
        handle = await ask.submit()
        await anyio.sleep(31)
        with raises(SignalRejected, "timed out"):
            await handle.signal("answer")
        await handle.result(timeout=30)


@pytest.mark.parametrize(
    ("value", "text"),
    [({"delay_s": "soon"}, "delay_s"), (None, "type"), ("x" * 70_000, "64 KiB"), (object(), "sent")],
    ids=["field", "none", "large", "object"],
)
async def test_signal_with_a_wrong_value_is_rejected(value, text):
    shop = Shop()
    async with shop.testing():
        handle = await shop.until_approval()
        with raises(SignalRejected, text):
            await handle.signal("approval", value)
        await handle.signal("approval", {"delay_s": 0})
        await handle.result(timeout=1)


async def test_early_signal_with_a_wrong_type_can_be_replaced():
    shop = Shop()
    async with shop.testing():
        handle = await shop.publish.submit("a")
        await handle.signal("approval", "yes")
        shop.go.set()
        await waits_for(handle, "ignored")
        await handle.signal("approval", Decision(0))
        await handle.result(timeout=1)


async def test_signal_accepts_one_value_and_none_after_the_task():
    shop = Shop()
    async with shop.testing():
        handle = await shop.until_approval()
        await handle.signal("approval", Decision(5))
        await handle.signal("approval", Decision(5))
        with raises(SignalRejected, "another value"):
            await handle.signal("approval", Decision(6))
        await handle.result(timeout=10)
        with raises(SignalRejected, "finished"):
            await handle.signal("other")


async def test_run_cancels_its_work_after_the_timeout():
    shop = Shop()

    @shop.service.task
    async def impatient(ctx: Context = Context()) -> None:
        with pytest.raises(WaitTimeout):
            await ctx.run("draft", shop.summarize.options(id="child").call("a"), timeout=90)
        await ctx.sleep("rest", 10)

    async with shop.testing():
        started = anyio.current_time()
        await (await impatient.submit()).result(timeout=200)
        assert anyio.current_time() - started == pytest.approx(100, abs=2)
        assert (await shop.service.handle("child").status()).state == "cancelled"


async def test_run_raises_the_error_of_its_work():
    shop = Shop()
    async with shop.testing():
        shop.go.set()
        with raises(TaskFailed, "unreadable"):
            await (await shop.publish.submit("bad")).result(timeout=10)
    assert shop.calls == ["summarize", "TaskFailed"]


async def test_replay_of_failed_work_does_not_change_the_branch_of_its_parent():
    shop, calls = Service("shop"), []

    @shop.task
    async def charge() -> None:
        calls.append("charge")
        assert len(calls) > 1

    @shop.task
    async def order(ctx: Context = Context()) -> str:
        try:
            await ctx.run("charge", charge.call())
            branch = "shipped"
        except TaskFailed:
            branch = "refunded"
        await ctx.sleep("rest", 60)
        return branch

    async with shop.testing(skip_delays=False) as fog:
        handle = await order.submit()
        await waits_for(handle, "rest")
        await eventually(lambda: fog.dead_letters, "a dead letter")
        replay = replay_of(fog.dead_letters[0])
        await fog.bus.publish(replay.exchange, replay.key, replay.message)
        assert (await handle.result(timeout=100), len(calls)) == ("refunded", 2)


async def test_newer_task_does_not_replace_a_resumed_one():
    shop = Shop(debounce_s=30)
    async with shop.testing():
        first = await shop.until_approval()
        second, third = [await shop.publish.submit(document) for document in "bc"]
        await anyio.sleep(1)
        await first.signal("approval", Decision(0))
        assert await first.result(timeout=1) == ("posted A", 1)
        assert [(await each.status()).state for each in (second, third)] == ["cancelled", "waiting"]


async def test_run_returns_the_results_of_flows_files_and_returned_flows():
    shop = Service("shop")

    @shop.task
    async def double(number: int) -> int:
        return 2 * number

    @shop.task
    async def fan_out(count: int):
        return gather(double.call(number) for number in range(count))

    @shop.task
    async def render() -> File:
        return File.from_bytes(b"x" * 100_000, "x.txt")

    @shop.task
    async def parent(ctx: Context = Context()) -> list:
        results = [await ctx.run("chain", chain(double.call(1), double)), await ctx.run("empty", gather([]))]
        results += [
            await ctx.run("gather", gather([double.call(1), double.call(2)])),
            await ctx.run("fan", fan_out.call(3)),
        ]
        file = await ctx.run("file", render.call())
        await ctx.sleep("rest", 1)
        return [*results, file.size]

    async with shop.testing(skip_delays=False):
        assert await (await parent.submit()).result(timeout=10) == [4, [], [2, 4], [0, 2, 4], 100_000]


async def test_workflow_runs_inside_a_flow():
    shop = Shop()
    async with shop.testing():
        shop.go.set()
        handle = await chain(shop.summarize.call("a"), shop.publish).submit()
        with raises(SignalRejected, "steps()"):
            await handle.signal("approval", Decision(1))
        step = shop.service.handle([step async for step in handle.steps()][-1].task_id)
        await waits_for(step, "approval")
        await step.signal("approval", Decision(1))
        assert await handle.result(timeout=2) == ("posted A", 1)


async def with_gather(*waits):
    await asyncio.gather(*waits, return_exceptions=True)


async def with_task_group(*waits):
    async with asyncio.TaskGroup() as group:
        for wait in waits:
            group.create_task(wait)


async def with_anyio(*waits):
    async def run(wait):
        await wait

    async with anyio.create_task_group() as group:
        for wait in waits:
            group.start_soon(run, wait)


@pytest.mark.parametrize("combine", [with_gather, with_task_group, with_anyio])
async def test_waits_and_steps_overlap(combine):
    shop, calls = Service("shop"), []

    async def slow() -> None:
        await anyio.sleep(3)
        calls.append("slow")

    @shop.task
    async def work(ctx: Context = Context()) -> None:
        await combine(ctx.sleep("a", 20), ctx.step("slow", slow), ctx.sleep("b", 30))

    async with shop.testing(skip_delays=False) as fog:
        started = anyio.current_time()
        await (await work.submit()).result(timeout=60)
        assert anyio.current_time() - started == pytest.approx(30, abs=0.5)
        assert len(fog.recorder.of(TaskSuspended)) == 2
    assert calls == ["slow"]


async def test_losing_wait_of_a_race_does_not_suspend_the_task():
    shop = Service("shop")

    @shop.task
    async def work(ctx: Context = Context()) -> str:
        waits = [asyncio.create_task(ctx.wait_for(name, str, timeout=DAY_S)) for name in ("yes", "no")]
        [winner], _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        await anyio.sleep(5)
        return winner.result()

    async with shop.testing(skip_delays=False):
        handle = await work.submit()
        await waits_for(handle, "'no'")
        await handle.signal("no", "rejected")
        assert await handle.result(timeout=6) == "rejected"


async def test_cleanup_step_does_not_run_when_the_task_is_suspended():
    shop, calls = Service("shop"), []

    async def release() -> None:
        calls.append("release")

    @shop.task
    async def work(ctx: Context = Context()) -> None:
        try:
            await ctx.sleep("hold", 10)
            calls.append("held")
        finally:
            await ctx.step("release", release)

    async with shop.testing(skip_delays=False):
        await (await work.submit()).result(timeout=20)
    assert calls == ["held", "release"]


async def test_cancelling_a_suspended_task_cancels_what_it_runs():
    shop = Shop()
    async with shop.testing():
        handle = await shop.publish.submit("a")
        await waits_for(handle, "draft")
        child = shop.service.handle((await handle.status()).note.split()[2])
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await child.result(timeout=5)


async def test_work_is_cancelled_even_if_no_worker_receives_the_command(monkeypatch):
    monkeypatch.setattr(LimitHooks, "cancelled", lambda *_: None)
    await test_cancelling_a_suspended_task_cancels_what_it_runs()


async def test_work_is_cancelled_while_its_task_waits_for_a_retry():
    service = Service("shop")

    @service.task
    async def endless() -> None:
        await anyio.sleep_forever()

    @service.task(retry=RetryPolicy(attempts=2, first_s=DAY_S, max_s=DAY_S, jitter=False))
    async def parent(ctx: Context = Context()) -> None:
        child = asyncio.create_task(ctx.run("child", endless.call()))
        await asyncio.wait([child], timeout=0.5)
        raise ValueError("planned")

    async with service.testing(skip_delays=False):
        handle = await parent.submit()
        await anyio.sleep(5)
        [step] = (await handle.status()).steps
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await service.handle(step.child).result(timeout=5)


async def test_task_that_waits_for_itself_can_be_cancelled():
    service = Service("shop")

    @service.task(unique="args")
    async def cycle(ctx: Context = Context()) -> None:
        await ctx.run("itself", cycle.call())

    async with service.testing():
        handle = await cycle.submit()
        await waits_for(handle, "itself")
        assert (await handle.cancel()).state == "cancelled"


async def test_wait_does_not_start_on_an_unsynchronized_clock(monkeypatch):
    service, skews, skew = Service("shop"), [timedelta(days=1)], ContextVar("skew", default=())
    now = SkewedClock.now
    monkeypatch.setattr(SkewedClock, "now", lambda clock: now(clock) + sum(skew.get(), timedelta()))
    monkeypatch.setattr(Clock, "is_shared", property(lambda _: not skew.get()))

    async def read_clock(_):
        skew.set(())

    monkeypatch.setattr(Store, "read_clock", read_clock)

    @service.task
    async def rest(ctx: Context = Context()) -> None:
        if skews:  # Only the first run has the wrong time, until it reads the store's clock.
            skew.set((skews.pop(),))
        await ctx.sleep("rest", 1)

    async with service.testing(skip_delays=False):
        await (await rest.submit()).result(timeout=60)


async def test_task_whose_steps_are_lost_becomes_a_replayable_dead_letter():
    shop = Shop()
    async with shop.testing() as fog:
        await shop.until_approval()
        fog.store.delete("*")
        await eventually(lambda: fog.dead_letters, "a dead letter", 300)
        assert fog.dead_letters[0].error.type == "StepsLost"
        assert shop.calls == ["summarize"]
        replay = replay_of(fog.dead_letters[0])
        await fog.bus.publish(replay.exchange, replay.key, replay.message)
        await eventually(lambda: len(shop.calls) == 2, "the replay")
    assert shop.calls == ["summarize", "summarize"]


async def test_wait_inside_a_step_is_rejected():
    shop = Service("shop")

    @shop.task
    async def work(ctx: Context = Context()) -> None:
        await ctx.step("outer", ctx.sleep, "inner", 1)

    async with shop.testing():
        with raises(TaskFailed, "inside a step"):
            await (await work.submit()).result(timeout=5)


async def test_wait_is_rejected_in_a_direct_call():
    with raises(UsageError, "testing()"):
        await Shop().publish("a")
