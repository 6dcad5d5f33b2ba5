"""Generated IDs are unguessable, and tasks with the same custom ID share one outcome."""

from uuid import UUID

import anyio
import pytest

from fogactors import Context, Service, chain
from fogactors.embedded.store.registry import local_store
from fogactors.errors import FlowDefinitionError, ResultTimeout, TaskDefinitionError, TaskFailed
from fogactors.store import done_channel
from fogactors.store.finished import chunks_of
from fogactors.util.timings import Timings
from fogactors.wire.ids import TaskIds
from tests.support.errors import raises

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

shop = Service("shop")
runs: list[str] = []


@shop.task
async def decline(customer: str, ctx: Context = Context()) -> None:
    async def charge() -> str:
        runs.append(customer)
        return f"charged {customer}"

    raise ValueError(await ctx.step("charge", charge))


@shop.task
async def echo(text: str, seconds: float = 0) -> str:
    runs.append(text)
    await anyio.sleep(seconds)
    return text


@shop.every(seconds=60)
@shop.task
async def report() -> None: ...


@pytest.fixture(autouse=True)
def clear_runs():
    runs.clear()


async def test_consecutive_ids_are_uuids_with_66_independent_bits():
    ids = TaskIds()
    uuids = [UUID(ids.new()) for _ in range(2000)]
    random_bits = [bit for bit in range(68 + 2) if 800 < sum(each.int >> bit & 1 for each in uuids) < 1200]
    assert ({each.version for each in uuids}, len(random_bits) >= 66) == ({8}, True)


async def test_consecutive_ids_share_chunks_of_the_finished_record():
    ids = TaskIds()
    assert len(chunks_of((ids.new(), 0) for _ in range(1024))) == 2 * 4


async def test_flow_ids_start_with_unrelated_uuids():
    async with shop.testing():
        first, second = [UUID((await chain(echo.call("a")).submit()).id[:36]) for _ in range(2)]
    assert (first.int ^ second.int) % 2**62 > 2**20


async def test_ids_of_scheduled_runs_differ_between_systems():
    async def first_run() -> str:
        async with shop.testing() as fog:
            fog.advance(60)
            return (await fog.run_schedules())[0].task_id.rpartition("-")[2]

    assert await first_run() != await first_run()


@pytest.mark.parametrize("custom", [None, "7d0c5a52-3f0e-4c53-9d47-0b6f1f4a7e11"])
async def test_notification_does_not_reveal_the_id(custom):
    async with shop.testing() as fog:
        handle = await echo.options(id=custom).submit("a", 1)
        async with local_store(fog.store).listen(done_channel(handle.id)) as notifications:
            assert handle.id[-12:] not in await anext(aiter(notifications))


async def test_repeated_id_has_one_outcome_and_runs_once():
    async with shop.testing() as fog:
        first = await echo.options(id="order-7").submit("first")
        assert (first.id, await first.result(5)) == ("order-7", "first")
        second = await echo.options(id="order-7").submit("second")
        await fog.wait_idle()
        assert (await second.result(5), runs) == ("first", ["first"])


async def test_result_with_custom_id_arrives_without_polling():
    async with shop.testing(timings=Timings(result_poll_s=3600)):
        assert await (await echo.options(id="order-7").submit("a", 1)).result(5) == "a"


async def test_id_can_be_reused_after_its_result_has_expired():
    async with shop.testing():
        await (await echo.options(id="order-7", result_ttl=10).submit("first")).result(5)
        await anyio.sleep(15)
        assert await (await echo.options(id="order-7").submit("second", 5)).result(30) == "second"


@pytest.mark.expensive
async def test_reused_id_shares_saved_steps_only_if_arguments_match():
    async with shop.testing():
        for customer in ("ada", "bob", "ada"):
            with raises(TaskFailed, f"charged {customer}"):
                await (await decline.options(id="order-7", result_ttl=10).submit(customer)).result(5)
            await anyio.sleep(15)
    assert runs == ["ada", "bob"]


async def test_custom_id_of_a_duplicate_redirects_to_the_original_result():
    async with shop.testing():
        await echo.options(idempotency_key="k").submit("first")
        await echo.options(id="order-7", idempotency_key="k").submit("first")
        assert await shop.handle("order-7").result(5) == "first"


async def test_task_with_custom_id_is_submitted_during_a_store_outage():
    async with shop.testing() as fog:
        fog.store.unavailable = True
        handle = await echo.options(id="order-7").submit("a")
        with pytest.raises(ResultTimeout):
            await handle.result(2)
        assert runs == ["a"]
        fog.store.unavailable = False


@pytest.mark.parametrize("id_", ["", "a b", "shop/report", "x" * 201, 7, "a.flow", "a.flow.1", "a.django"])
async def test_invalid_or_reserved_id_is_rejected(id_):
    with raises(TaskDefinitionError, "id"):
        echo.options(id=id_)


async def test_generated_id_is_reserved():
    with raises(TaskDefinitionError, "reserved"):
        echo.options(id=TaskIds().new())


async def test_step_cannot_have_a_custom_id():
    async with shop.testing():
        with raises(FlowDefinitionError, "id option"):
            await chain(echo.options(id="a").call("a")).submit()
