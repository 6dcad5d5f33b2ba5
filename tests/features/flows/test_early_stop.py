"""Empty gathers, and chains that stop early."""

import anyio.to_thread
import pytest

from fogactors import Outcome, chain, gather
from tests.features.flows.shop import (
    Size,
    hold,
    measure,
    note,
    nothing,
    nothing_in_process,
    paged_total,
    seen,
    shop,
    times,
    total,
)
from tests.features.flows.test_flows import reach, run, states

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize(
    ("flow", "result"),
    [
        (gather([]), []),
        (
            gather(iter([gather([]), chain(gather([]), gather([]))]), errors="return"),
            [{"value": [], "error": None, "skipped": False}] * 2,
        ),
        (gather(iter(()), into=total), 0),
        (gather([], into=paged_total), 0),
        (chain(times.call(1), gather([])), []),
        (chain(times.call(1), gather([]), gather([]), total), 0),
        (gather(gather(map(measure.call, range(count))) for count in (0, 1, 0)), [[], [Size(0)], []]),
    ],
)
async def test_empty_gather_yields_empty_list(flow, result):
    async with shop.testing(roles=("tier-executor",)):
        assert await run(flow) == result


async def test_step_after_empty_gather_waits_for_the_step_before_it():
    async with shop.testing():
        handle = await chain(hold.call("a"), gather([]), total).submit()
        await reach("a")
        assert await states(handle) == ["submitted", "pending"]
        seen.append("open a")
        assert await handle.result(30) == 0


async def test_flow_without_steps_has_a_working_handle():
    async with shop.testing(roles=()):
        submitted = await anyio.to_thread.run_sync(shop.blocking.submit, gather([]))
        handle = shop.flow(submitted.id)
        assert (await handle.result(1), await states(handle), await handle.resume()) == ([], [], False)
        assert (await handle.status()).state == (await handle.cancel()).state == "succeeded"


@pytest.mark.parametrize(
    ("flow", "result"),
    [
        (chain(nothing), None),
        (chain(nothing, times, note.call("never")), None),
        pytest.param(chain(nothing_in_process, note.call("never")), None, marks=pytest.mark.system),
        (chain(chain(times.call(1), nothing), gather([note.call("never")])), None),
        (gather([times.call(1), chain(nothing, note.call("never"), times.call(1)), nothing]), [2]),
        (gather([nothing, times.call(1)], into=paged_total), 2),
        (gather([nothing], into=total), 0),
        (gather([chain(nothing, times), times.call(1)], errors="return"), [Outcome(skipped=True), Outcome(2)]),
    ],
)
async def test_skip_ends_the_enclosing_member_or_flow(flow, result):
    async with shop.testing() as fog:
        assert await run(flow) == result
        assert (seen, list(fog.dead_letters)) == ([], [])
