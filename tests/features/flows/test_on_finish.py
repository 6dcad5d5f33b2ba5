"""Finish handlers."""

import pytest

from fogactors import Flow, chain, gather
from fogactors.errors import FlowDefinitionError, TaskFailed
from fogactors.testing import eventually
from tests.features.flows.shop import clean_up, guarded, hold, note, nothing, outcomes, seen, shop, text, times
from tests.features.flows.test_flows import breaking, reach, run
from tests.features.flows.test_on_error import fails, handled, on_error
from tests.support.errors import raises

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


@shop.task(retry=0)
async def returns_flow_with_handler() -> Flow[int]:
    return chain(times.call(1)).on_finish(clean_up)


def summary() -> list[tuple[str, str | None]]:
    return [(each.state, each.error and each.error.type) for each in outcomes]


@pytest.mark.parametrize(
    ("flow", "state", "error"),
    [
        (chain(times.call(1), times), "succeeded", None),
        (gather([times.call(1)] * 3), "succeeded", None),
        (gather([]), "succeeded", None),
        (chain(nothing, times), "succeeded", None),
        (gather([fails] * 3), "failed", "ValueError"),
        (gather([fails], errors="return"), "succeeded", None),
    ],
)
async def test_handler_receives_the_outcome_once(flow, state, error):
    async with shop.testing() as fog:
        handle = await flow.on_finish(clean_up).submit()
        assert (await handle.outcome(30)).state == state
        await handled(fog)
    assert (summary(), outcomes[0].flow_id) == ([(state, error)], handle)


async def test_flow_without_steps_keeps_its_result():
    async with shop.testing():
        assert await run(gather([]).on_finish(clean_up)) == []


async def test_handler_does_not_wait_for_the_reaper():
    async with shop.testing(roles=("tier-executor",)) as fog:
        await run(chain(times.call(1)).on_finish(clean_up))
        await handled(fog)
    assert summary() == [("succeeded", None)]


async def test_handler_runs_for_a_cancelled_flow():
    async with shop.testing() as fog:
        handle = await on_error(hold.call("a"), "on error").on_finish(clean_up).submit()
        await reach("a")
        await handle.cancel()
        assert await handled(fog) == []
    assert summary() == [("cancelled", None)]


async def test_handler_runs_for_a_flow_that_was_cancelled_while_no_worker_ran():
    async with shop.testing(serve=("light",)) as fog:
        handle = await chain(times.options(tier="heavy").call(1)).on_finish(clean_up).submit()
        await handle.cancel()
        await handled(fog)
    assert summary() == [("cancelled", None)]


async def test_handler_runs_for_each_outcome_of_a_resumed_flow():
    async with shop.testing() as fog:
        handle = await chain(guarded.options(retry=0).call(1, "a")).on_finish(clean_up).submit()
        await handle.outcome(30)
        seen.append("open a")
        await handle.resume()
        assert await handle.result(30) == 1
        await handled(fog)
    assert summary() == [("failed", "ConnectionError"), ("succeeded", None)]


async def test_all_handlers_of_a_flow_run():
    async with shop.testing() as fog:
        flow = on_error(chain(fails).on_finish(note.call("on inner")), "on error")
        await (await flow.on_finish(note.call("on outer")).submit()).outcome(30)
        assert await handled(fog) == ["on error", "on inner", "on outer"]


async def test_handler_runs_if_the_flow_exceeds_its_memory_limit():
    async with shop.testing() as fog:
        fog.store.max_memory = 4 << 20
        await gather([text.call(60_000)] * 25).on_finish(clean_up).submit()
        await eventually(lambda: outcomes, "the handler", timeout=30)
    assert summary() == [("failed", "StoreFull")]


@pytest.mark.expensive
async def test_handler_runs_if_the_submission_fails():
    async with shop.testing() as fog:
        with pytest.raises(OSError, match="no more rows"):
            await gather(breaking()).on_finish(clean_up).submit()
        await handled(fog)
    assert summary() == [("failed", "OSError")]


async def test_task_cannot_return_a_flow_with_a_handler():
    async with shop.testing():
        with raises(TaskFailed, type="FlowDefinitionError"):
            await run(chain(returns_flow_with_handler))


@pytest.mark.parametrize(
    "nest", [lambda part: chain(part, times), lambda part: chain(times.call(1), part), lambda part: gather([part])]
)
async def test_part_of_a_flow_cannot_have_a_handler(nest):
    async with shop.testing():
        with pytest.raises(FlowDefinitionError, match="outermost"):
            await nest(chain(times.call(1)).on_finish(clean_up)).submit()
