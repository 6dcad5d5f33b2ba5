"""`Service` on the embedded bus."""

from __future__ import annotations

import asyncio
import copy
import pickle
import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anyio
import anyio.to_thread
import pytest

from fogactors import Context, Service, chain, default_service, task
from fogactors.errors import TaskDefinitionError, UsageError
from fogactors.testing import eventually
from fogactors.util.timings import Timings
from tests.support.errors import Mentions, raises

pytestmark = [pytest.mark.asyncio, pytest.mark.usefixtures("in_memory")]

shop = Service("shop")
seen: list[str] = []


@shop.task(priority="high")
async def charge(order: str, cents: int = 100) -> dict[str, int]:
    return {order: cents}


@shop.task
def shout(text: str) -> str:
    return text.upper()


@shop.task(retry=1)
async def attempts(ctx: Context = Context()) -> int:
    if ctx.attempt == 1:
        raise ConnectionError("not yet")
    return ctx.attempt


@shop.task(process=True)
def inside(ctx: Context = Context()) -> tuple[str, str]:
    return ctx.id, ctx.correlation_id


@shop.task
async def order_all(orders: list[str]) -> list[dict[str, int]]:
    handles = [await charge.submit(order) for order in orders]
    return [await handle.result(timeout=10) for handle in handles]


async def test_submitted_task_runs_and_returns_typed_result():
    async with shop:
        assert await (await charge.submit("order-7", cents=1250)).result(timeout=10) == {"order-7": 1250}
        assert await (await shout.submit("fog")).result(timeout=10) == "FOG"


@pytest.mark.system
async def test_task_in_worker_process_can_read_its_id():
    async with shop:
        handle = await inside.submit()
        assert await handle.result(timeout=20) == (handle.id, handle.id)


async def test_task_exception_is_logged_with_traceback(caplog):
    async with shop:
        handle = await attempts.submit()
        await handle.result(timeout=10)
    (record,) = (each for each in caplog.records if each.name == "fogactors.tasks")
    assert (record.event, record.fields["error"]) == ("MessageRetried", "ConnectionError: not yet")
    assert 'raise ConnectionError("not yet")' in record.exc_text


async def test_task_can_submit_and_await_other_tasks():
    async with shop:
        handle = await order_all.submit(["a", "b"])
        assert await handle.result(timeout=20) == [{"a": 100}, {"b": 100}]


async def test_task_can_be_called_directly_in_unit_test():
    assert await charge("order-7") == {"order-7": 100}
    assert await attempts(Context(attempt=3)) == 3


async def test_connection_stays_open_until_last_context_exits():
    async with shop:
        async with shop:
            pass
        assert await (await shout.submit("still")).result(timeout=10) == "STILL"


async def test_application_is_connected_during_lifespan():
    async with shop.lifespan(object()):
        assert await (await shout.submit("fog")).result(timeout=10) == "FOG"


async def test_error_for_use_outside_async_with_suggests_fix():
    with raises(UsageError, "shop", "async with"):
        await charge.submit("order-7")


@pytest.mark.parametrize("manager", [lambda: shop, shop.testing], ids=["service", "testing"])
async def test_error_for_synchronous_with_suggests_fix(manager):
    with raises(TypeError, "async with", "blocking"), manager():
        pass


async def test_testing_can_be_used_as_a_decorator():
    @shop.testing()
    async def decorated():
        return await (await shout.submit("fog")).result(timeout=10)

    assert await decorated() == "FOG"


@pytest.fixture
def add_one(monkeypatch):
    monkeypatch.setattr(default_service.internals.registry, "_tasks", {})

    @task(name="add_one")
    async def add_one(number: int) -> int:
        return number + 1

    return add_one


async def test_named_service_rejects_bare_task(add_one):
    async with shop.testing():
        with raises(TaskDefinitionError, "add_one", "default_service"):
            await shop.submit(add_one, 1)


async def test_error_names_the_default_service(add_one):
    with raises(UsageError, "default_service", "async with"):
        await add_one.submit(1)


@pytest.mark.parametrize("in_test_kit", [False, True])
async def test_bare_task_runs_in_the_default_service(add_one, in_test_kit):
    async with default_service.testing() if in_test_kit else default_service:
        assert await (await add_one.submit(1)).result(timeout=10) == 2
        assert await (await chain(add_one.call(1), add_one).submit()).result(timeout=10) == 3


@pytest.mark.parametrize("feature", ["resource", "every", "on", "rpc", "background", "actor"])
async def test_default_service_rejects_features_that_it_cannot_run(feature):
    with raises(TaskDefinitionError, "create a `Service`"):
        getattr(default_service, feature)("name")


@shop.rpc
async def total(numbers: list[int]) -> int:
    handles = [await double.submit(number) for number in numbers]
    return sum([await handle.result(timeout=10) for handle in handles])


@shop.task
async def double(number: int) -> int:
    return 2 * number


@shop.task
async def ask_for_total(numbers: list[int]) -> int:
    return await total.call(numbers)


@shop.task
async def publishes_late() -> None:
    seen.append("late")
    await anyio.sleep(0.2)
    await shop.publish("late.news", 1)
    seen.append("published")


async def test_tasks_waiting_on_rpc_calls_that_await_other_tasks_do_not_deadlock():
    async with shop:
        handles = [await ask_for_total.submit([1, 2]) for _ in range(12)]
        assert [await handle.result(timeout=20) for handle in handles] == [6] * 12


async def test_running_task_can_use_connection_until_it_finishes():
    seen.clear()
    async with shop:
        await publishes_late.submit()
        await eventually(lambda: "late" in seen, "it runs")
    assert seen[-1] == "published"


async def test_other_threads_can_use_the_open_service():
    async with shop:
        handle = await shout.submit("here")
        assert await anyio.to_thread.run_sync(lambda: shop.blocking.handle(handle).result(timeout=10)) == "HERE"

        async def page() -> str:
            async with shop:
                return await (await shout.submit("there")).result(timeout=10)

        assert await anyio.to_thread.run_sync(lambda: anyio.run(page)) == "THERE"


async def test_call_from_another_thread_raises_if_event_loop_is_blocked():
    shop = Service("blocked")
    shop.internals.connection.timings = Timings(loop_call_s=0.1)

    @shop.task
    def shout(text: str) -> str:
        return text.upper()

    async def page() -> None:
        async with shop:
            await shout.submit("there")

    with ThreadPoolExecutor() as threads:
        async with shop:
            for call in (lambda: shop.blocking.submit(shout, "fog"), partial(anyio.run, page)):
                error = threads.submit(call).exception(10)  # blocks this event loop
                assert isinstance(error, UsageError), error
                assert str(error) == Mentions("event loop", "blocked")
            assert await (await shout.submit("fog")).result(timeout=10) == "FOG"


async def test_service_does_not_consume_other_services_tasks():
    async with Service("other") as other:
        with raises(TaskDefinitionError, "shout", "shop"):
            await other.submit(shout, "fog")


async def test_queued_tasks_are_reported_at_exit(caplog: pytest.LogCaptureFixture):
    slow = Service("slow")

    @slow.task(name="wait")
    async def wait() -> None:
        await anyio.sleep(0.3)

    async with slow:
        await slow.submit_many(wait.call() for _ in range(20))
    assert re.search(r"\bslow\b.*\bwait \(\d+\)", caplog.text)


async def test_small_batch_starts_few_asyncio_tasks():
    counts: list[int] = []

    def calls():
        for _ in range(2):
            counts.append(len(asyncio.all_tasks()))
            yield shout.options(delay_s=600).call("fog")

    async with shop:
        before = len(asyncio.all_tasks())
        assert len(await shop.submit_many(calls())) == 2
    assert max(counts) - before < 50


async def test_delayed_tasks_are_reported_at_exit_unless_cancelled(caplog: pytest.LogCaptureFixture):
    async with shop:
        handles = [await shout.options(delay_s=600).submit("fog") for _ in range(3)]
        await handles[0].cancel()
    assert caplog.messages[-1] == Mentions(shout.name, 2)


async def test_event_awaiting_retry_is_reported_at_exit(caplog: pytest.LogCaptureFixture):
    audit, failed = Service("audit"), anyio.Event()

    @audit.on("order.*", retry=100)
    async def record(event: object) -> None:
        failed.set()
        raise ConnectionError

    async with audit:
        await audit.publish("order.paid")
        await failed.wait()
    assert caplog.messages[-1] == Mentions("event", "order.*", 1)


async def test_in_memory_service_logs_one_durability_warning(caplog: pytest.LogCaptureFixture):
    async with shop:
        await (await shout.submit("fog")).result(timeout=10)
    assert caplog.messages == [Mentions("shop", "memory://")]


async def test_copying_or_pickling_a_handle_produces_its_task_id():
    handle = shop.handle("a-1")
    assert copy.deepcopy([handle]) == pickle.loads(pickle.dumps([handle])) == ["a-1"]  # noqa: S301


async def test_prepared_call_is_submitted_with_its_options():
    async with shop.testing():
        first, second = [await shop.submit(charge.options(idempotency_key="k").call("a")) for _ in range(2)]
        assert (await first.result(5), second.id) == ({"a": 100}, first.id)


async def test_prepared_call_accepts_no_further_arguments():
    async with shop.testing():
        with raises(TaskDefinitionError, "already has its arguments"):
            await shop.submit(charge.call("a"), 5)


async def test_step_that_submits_a_prepared_call_returns_its_handle():
    other = Service("other")

    @other.task
    async def double(number: int) -> int:
        return 2 * number

    @other.task
    async def parent(ctx: Context = Context()) -> int:
        return await (await ctx.step("double", other.submit, double.call(2))).result(5)

    async with other.testing():
        assert await (await parent.submit()).result(5) == 4
