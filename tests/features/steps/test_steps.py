"""`ctx.step`, in the test kit."""

import threading
import time
from dataclasses import dataclass
from typing import Any

import anyio
import anyio.to_thread
import pytest

from fogactors import Context, Handle, Service, gather
from fogactors.store.results import RESULT_TTL_S
from fogactors.tasks.events import MessageDeadLettered, MessageRetried, TaskFinished
from fogactors.testing import eventually
from tests.support.errors import Mentions
from tests.support.timings import fast
from tests.tasks.harness import message, publish

pytestmark = pytest.mark.asyncio

shop = Service("shop")
charged: list[int] = []


@pytest.fixture(autouse=True)
def no_charges():
    charged.clear()


@dataclass
class Receipt:
    cents: int


def charge(cents: int) -> Receipt:
    charged.append(cents)
    return Receipt(cents)


def mistyped() -> int:
    return "seven"  # pyright: ignore[reportReturnType]


@shop.task(retry=2)
async def pay(good_attempt: int, ctx: Context = Context()) -> int:
    receipt = await ctx.step("charge", charge, cents=7)
    await ctx.step("without a result", charged.append, 0)
    assert ctx.attempt >= good_attempt
    return receipt.cents


@shop.task(retry=2)
def pay_blocking(good_attempt: int, ctx: Context = Context()) -> int:
    receipt = ctx.blocking_step("charge", charge, cents=7)
    ctx.blocking_step("without a result", charged.append, 0)
    assert ctx.attempt >= good_attempt
    return receipt.cents


async def outcome_of(body):
    """Run `await body(ctx, fog)` as a task with two attempts."""
    service = Service("other")

    @service.task(retry=1)
    async def task(ctx: Context = Context()) -> Any:
        return await body(ctx, fog)

    async with service.testing() as fog:
        return await (await task.submit()).outcome(10)


@pytest.mark.parametrize("task", [pay, pay_blocking])
async def test_retry_resumes_after_completed_steps(task):
    async with shop.testing():
        assert await (await task.submit(3)).result(timeout=10) == 7
    assert charged == [7, 0]


async def test_replay_resumes_after_completed_steps():
    async with shop.testing() as fog:
        await publish(fog, message(pay, b'{"good_attempt": 9}'))
        await fog.recorder.wait_for(MessageDeadLettered)
        await publish(fog, message(pay, b'{"good_attempt": 1}', generation=1, hops=1))
        await fog.recorder.wait_for(TaskFinished, state="succeeded")
    assert charged == [7, 0]


async def test_direct_call_runs_every_step():
    assert [await pay(1), await pay(1), pay_blocking(1)] == [7] * 3
    assert charged == [7, 0] * 3


async def test_stored_steps_expire_with_the_result_only_if_task_succeeds():
    async with shop.testing() as fog:
        handles = [await pay.submit(good_attempt) for good_attempt in (1, 2, 9)]
        for handle in handles:
            await handle.outcome(10)
        kept = [handles[2].id]

        def long_lived() -> list[str]:
            keys = [key for key in fog.store.keys("fog:steps:*") if fog.store.execute("TTL", key) > RESULT_TTL_S]
            return [key.removeprefix("fog:steps:") for key in keys]

        await eventually(lambda: long_lived() == kept, "the expiry")


async def test_failed_step_can_be_retried():
    async def body(ctx, _):
        with pytest.raises(ZeroDivisionError):
            await ctx.step("a", divmod, 1, 0)
        assert await ctx.step("a", divmod, 1, 1) == [1, 0]  # without an annotation it is plain JSON

    assert (await outcome_of(body)).state == "succeeded"


async def test_step_waits_for_store_without_rerunning():
    async def body(ctx, fog):
        async def recover() -> None:
            await anyio.sleep(0.1)
            fog.store.unavailable = False

        async def work() -> None:
            charge(7)
            fog.store.unavailable = True
            group.start_soon(recover)

        async with anyio.create_task_group() as group:
            await ctx.step("a", work)

    assert (await outcome_of(body)).state == "succeeded"
    assert charged == [7]


@pytest.mark.expensive
@pytest.mark.parametrize("in_thread", [False, True])
async def test_step_releases_its_slot_while_it_waits_for_store(in_thread):
    service, ran = Service("other"), anyio.Event()

    @service.task
    async def in_loop(ctx: Context = Context()) -> int:
        return (await ctx.step("charge", charge, 7)).cents

    @service.task
    def blocking(ctx: Context = Context()) -> int:
        return ctx.blocking_step("charge", charge, 7).cents

    @service.task
    async def plain() -> None:
        ran.set()

    async with service.testing(timings=fast()) as fog:
        fog.store.unavailable = True
        handles = [await (blocking if in_thread else in_loop).submit() for _ in range(40)]
        await plain.submit()
        await eventually(ran.is_set, "the task without steps")
        assert not charged
        fog.store.unavailable = False
        assert [await handle.result(timeout=10) for handle in handles] == [7] * 40


async def test_step_result_is_stored_even_if_thread_finishes_after_time_limit():
    service, go = Service("other"), threading.Event()

    @service.task(time_limit=1.0)
    def slow(ctx: Context = Context()) -> None:
        ctx.blocking_step("a", go.wait, 30)

    async with service.testing() as fog:
        assert (await (await slow.submit()).outcome(10)).state == "failed"
        go.set()
        await eventually(lambda: fog.store.keys("fog:steps:*"), "the stored step")


async def test_synchronous_step_of_an_async_task_runs_once_although_it_exceeds_the_time_limit():
    service, go = Service("other"), threading.Event()

    def slow_charge() -> int:
        charged.append(1)
        return int(go.wait(30))

    @service.task(time_limit=0.5, retry=1, at_once=1)
    async def fulfil(ctx: Context = Context()) -> int:
        return await ctx.step("charge", slow_charge)

    async with service.testing(skip_delays=False) as fog:
        handle = await fulfil.submit()
        await fog.recorder.wait_for(MessageRetried)
        go.set()
        assert (await handle.result(20), charged) == (1, [1])


@pytest.mark.virtual_time
async def test_step_is_saved_if_the_time_limit_expires_during_the_write():
    service = Service("other")

    async def charge_and_cut() -> None:
        charged.append(1)
        fog.store.unavailable = True

    @service.task(time_limit=2)
    async def fulfil(ctx: Context = Context()) -> None:
        await ctx.step("charge", charge_and_cut)

    async with service.testing() as fog:
        await fulfil.submit()
        await anyio.sleep(5)
        fog.store.unavailable = False
        await eventually(lambda: fog.store.keys("fog:steps:*"), "the stored step")


async def submit_all() -> list[Handle[int]]:
    return [await pay.submit(1)]


async def twice(ctx, _):
    for cents in (1, 2):
        await ctx.step("a", charge, cents)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (twice, ("'a'", "name")),
        (lambda ctx, _: ctx.step("", time.time), ("name", "''")),
        (lambda ctx, _: ctx.step("a", charge(1)), ("'a'", "ctx.step(")),
        (lambda ctx, _: ctx.blocking_step("a", time.time), "use `await ctx.step(...)`"),
        (lambda ctx, _: ctx.step("a", lambda: ctx), ("'a'", "Context")),
        (lambda ctx, _: ctx.step("a", lambda: "x " * (17 << 20)), "[payloads] url"),
        (lambda ctx, _: ctx.step("a", submit_all), "Handle"),
        (lambda ctx, _: ctx.step("a", mistyped), "annotation"),
    ],
)
async def test_invalid_step_usage_fails_task_permanently_with_one_line_error(body, text):
    result = await outcome_of(body)
    assert result.error is not None
    assert result.error.message == Mentions(text)
    assert (result.attempts, result.error.message.count("\n")) == (1, 0)


async def test_retry_does_not_resubmit_task_submitted_in_a_step():
    shop, sent = Service("shop"), []

    @shop.task
    async def mail(attempt: int) -> None:
        sent.append(attempt)

    @shop.task(retry=1)
    async def fulfil(ctx: Context = Context()) -> None:
        await shop.handle(await ctx.step("mail", lambda: mail.submit(ctx.attempt))).result(timeout=10)
        if ctx.attempt == 1:
            raise OSError

    async with shop.testing():
        await (await fulfil.submit()).result(timeout=30)
    assert sent == [1]


async def values_of_two_attempts(use_steps):
    """Return the results of `await use_steps(ctx, service, task, remote)` in a failed attempt and in its retry."""
    service, values = Service("other"), []
    task, remote = service.task(charge), service.rpc(charge)

    @service.task(retry=1)
    async def parent(ctx: Context = Context()) -> None:
        values.append(await use_steps(ctx, service, task, remote))
        assert ctx.attempt == 2

    async with service.testing():
        await (await parent.submit()).result(timeout=30)
    return values


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda _, task: (task.submit, 7), Receipt(7)),
        (lambda _, task: (task.options(priority="high").submit, 7), Receipt(7)),
        (lambda service, task: (service.submit, task, 7), Receipt(7)),
        (lambda _, task: (gather(task.call(cents) for cents in [7]).submit,), [Receipt(7)]),
    ],
    ids=["task", "options", "service", "flow"],
)
async def test_step_that_submits_a_task_returns_typed_handle_in_every_attempt(call, expected):
    async def use_steps(ctx, service, task, _):
        return await (await ctx.step("a", *call(service, task))).result(timeout=10)

    assert await values_of_two_attempts(use_steps) == [expected] * 2
    assert charged == [7]


async def test_step_that_uses_blocking_submit_returns_blocking_handle():
    def use_steps(ctx, service, task, _):
        return anyio.to_thread.run_sync(lambda: ctx.blocking_step("a", service.blocking.submit, task, 7).result(10))

    assert await values_of_two_attempts(use_steps) == [Receipt(7)] * 2
    assert charged == [7]


async def test_step_that_submits_many_tasks_returns_their_handles():
    async def use_steps(ctx, service, task, _):
        (handle,) = await ctx.step("a", service.submit_many, [task.call(7)])
        return await handle.result(timeout=10, returns=Receipt)

    assert await values_of_two_attempts(use_steps) == [Receipt(7)] * 2
    assert charged == [7]


async def test_step_that_publishes_an_event_returns_the_same_event_on_retry():
    first, second = await values_of_two_attempts(lambda ctx, service, *_: ctx.step("a", service.publish, "paid"))
    assert first.event_id == second.event_id


async def test_step_that_makes_a_call_returns_typed_reply():
    assert await values_of_two_attempts(lambda ctx, _, __, remote: ctx.step("a", remote.call, 7)) == [Receipt(7)] * 2
    assert charged == [7]
