"""Steps during a store outage that outlasts their timeout."""

import asyncio

import pytest

from fogactors import Context, Service
from fogactors.errors import StoreUnavailable
from fogactors.features.steps import hooks
from fogactors.features.steps.store import StepStore
from fogactors.tasks.events import TaskRequeued
from fogactors.testing import eventually
from fogactors.wire.topology import retry_exchange
from tests.support.errors import Mentions
from tests.support.timings import fast

pytestmark = pytest.mark.asyncio

shop = Service("shop")


def charge() -> int:
    return 7


@shop.task
async def in_loop(ctx: Context = Context()) -> int:
    return await ctx.step("charge", charge)


@shop.task
async def in_memory(ctx: Context = Context()) -> int:
    """Run a step without a thread, so that a test can use virtual time."""

    async def charge_in_loop() -> int:
        return charge()

    return await ctx.step("charge", charge_in_loop)


@shop.task
async def in_task_group(ctx: Context = Context()) -> int:
    async with asyncio.TaskGroup() as group:
        step = group.create_task(ctx.step("charge", charge))
    return step.result()


@shop.task
def in_thread(ctx: Context = Context()) -> int:
    return ctx.blocking_step("charge", charge)


@shop.task(process=True)
def in_process(ctx: Context = Context()) -> int:
    return ctx.blocking_step("charge", charge)


@pytest.mark.parametrize(
    "task",
    [in_loop, in_task_group, in_thread, pytest.param(in_process, marks=pytest.mark.system)],
    ids=lambda task: task.name,
)
async def test_step_timeout_requeues_task_without_using_an_attempt(task):
    async with shop.testing(timings=fast(step_wait_s=0.05)) as fog:
        fog.store.unavailable = True
        handle = await task.submit()
        await eventually(lambda: fog.recorder.of(TaskRequeued), "the requeue", 30)
        assert fog.recorder.of(TaskRequeued)[0].reason == Mentions("charge", "store")
        fog.store.unavailable = False
        assert await handle.result(timeout=30) == 7
        assert (await handle.outcome(1)).attempts == 1


async def test_task_waits_in_the_broker_while_steps_are_at_their_share():
    async with shop.testing(timings=fast(step_wait_s=60), skip_delays=False) as fog:
        fog.store.execute("HSET", "fog:budget:usage", "steps", 1 << 40)
        handle = await in_loop.options(time_limit=5).submit()
        await eventually(lambda: fog.recorder.of(TaskRequeued), "the requeue", 30)
        assert fog.recorder.of(TaskRequeued)[0].reason == Mentions("charge", "share")
        fog.store.execute("HDEL", "fog:budget:usage", "steps")
        fog.advance(16)
        outcome = await handle.outcome(30)
        assert (outcome.state, outcome.attempts) == ("succeeded", 1)


async def test_delay_grows_while_task_is_requeued_repeatedly():
    async with shop.testing(skip_delays=False) as fog:
        fog.store.execute("HSET", "fog:budget:usage", "steps", 1 << 40)
        await in_loop.submit()

        def is_delayed_longer() -> bool:
            fog.advance(1)
            return fog.ready(retry_exchange(4)) > 0

        await eventually(is_delayed_longer, "a longer delay", 30)


@pytest.mark.expensive
@pytest.mark.virtual_time
async def test_backlog_stays_in_the_broker_during_an_outage():
    async with shop.testing(skip_delays=False, serve=("light",)) as fog:
        fog.store.unavailable = True
        handles = await shop.submit_many(in_memory.call() for _ in range(hooks.MAX_WAITING_STEPS + 20))
        await eventually(lambda: len(fog.recorder.of(TaskRequeued)) >= 20, "the requeues", 30)
        assert len({event.task_id for event in fog.recorder.of(TaskRequeued)}) == 20
        fog.store.unavailable = False
        fog.advance(16)
        assert await shop.results(handles, timeout=60) == [7] * len(handles)


@pytest.mark.virtual_time
async def test_retry_rate_does_not_grow_with_the_number_of_waiting_steps(monkeypatch):
    reads = []

    async def load(_store, task_id):
        reads.append(task_id)
        raise StoreUnavailable("down")

    count = 5 * hooks.CONCURRENT_RETRIES
    monkeypatch.setattr(StepStore, "load", load)
    async with shop.testing(serve=("light",)):
        handles = await shop.submit_many(in_memory.call() for _ in range(count))
        await eventually(lambda: len(set(reads)) == count, "the first reads")
        reads.clear()
        await asyncio.sleep(10 * hooks.RETRY_S)
        assert len(reads) <= 21 * hooks.CONCURRENT_RETRIES  # Jitter shortens each delay by up to half.
        assert len(set(reads)) == count
        monkeypatch.undo()
        assert await shop.results(handles, timeout=60) == [7] * count


async def test_step_is_not_repeated_while_store_rejects_writes():
    service, calls = Service("other"), []

    @service.task
    async def pay(ctx: Context = Context()) -> None:
        await ctx.step("charge", charge_and_fill_store)

    def charge_and_fill_store() -> None:
        calls.append(1)
        fog.store.full = len(calls) == 1

    async with service.testing(timings=fast(step_wait_s=0.05)) as fog:
        handle = await pay.submit()
        await eventually(lambda: len(fog.recorder.of(TaskRequeued)) >= 3, "three requeues")
        assert len(calls) == 1
        fog.store.full = False
        await handle.result(timeout=10)


async def test_store_error_from_task_code_counts_as_an_attempt():
    service = Service("other")

    @service.task
    async def broken() -> None:
        raise StoreUnavailable("another store")

    async with service.testing():
        assert (await (await broken.submit()).outcome(10)).state == "failed"
