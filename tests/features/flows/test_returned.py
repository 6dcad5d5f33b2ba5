"""Steps that return a flow or a call."""

import threading

import pytest

from fogactors import Flow, Service, TaskCall, chain, gather
from fogactors.errors import TaskCancelled, TaskFailed
from fogactors.features.flows.model import PAGE
from fogactors.tasks.events import TaskRequeued
from fogactors.testing import eventually
from fogactors.util.timings import Timings
from tests.features.flows.shop import (
    fail,
    fan_out,
    fan_out_in_process,
    hold,
    note,
    nothing,
    paged_total,
    seen,
    shop,
    text,
    times,
    total,
)
from tests.features.flows.test_flows import reach, run, states
from tests.features.flows.test_on_error import handled, on_error
from tests.support.errors import raises

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

other = Service("other-flows")


@other.task
async def foreign() -> int:
    return 1


@other.every(minutes=1)
async def periodic() -> Flow[list[int]]:
    return gather([foreign, foreign])


@shop.task
def fan_out_in_thread(count: int) -> Flow[list[int]]:
    thread = threading.get_ident()
    return gather(times.call(number) for number in range(count) if threading.get_ident() == thread)


@shop.task
async def countdown(number: int) -> int | TaskCall[int]:
    return countdown.call(number - 1) if number else 7


@shop.task
async def fibonacci(number: int) -> int | Flow[int]:
    return number if number < 2 else gather([fibonacci.call(number - 1), fibonacci.call(number - 2)], into=total)


@shop.task
async def plain_list() -> list[int] | Flow[list[int]]:
    return [1, 2]


RETURNED = {
    "call": times.call(2),
    "chain": chain(times.call(1), times, times),
    "skips": chain(nothing, note.call("never")),
    "fails": on_error(chain(times.call(1), fail.options(retry=0)), "on inner"),
    "absorbs": gather([fail.options(retry=0)], errors="return"),
    "holds": gather([hold.call("a")] * 30),
    "large": gather([text.call(1000)] * 100),
    "huge": gather([note.call("x" * 100_000)] * 20),
    "foreign": foreign.call(),
}


@shop.task
async def become(name: str, gate: str = ""):
    if gate:
        await hold(gate)
    return RETURNED[name]


@shop.task
async def mistyped() -> Flow[int]:
    return chain(text.call(1))


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("flow", "result"),
    [
        (chain(times.call(1), fan_out, total), 2),
        (chain(fan_out_in_thread.call(3), total), 6),
        pytest.param(chain(fan_out_in_process.call(3), total), 6, marks=pytest.mark.system),
        (chain(fan_out.call(3)), [0, 2, 4]),
        (chain(fan_out.call(0)), []),
        (chain(fan_out.call(3), paged_total), 6),
        (chain(plain_list, paged_total), 3),
        (gather([fan_out.call(1), fan_out.call(2)]), [[0], [0, 2]]),
        (gather([become.call("call"), chain(become.call("chain"), times)]), [4, 16]),
        (chain(countdown.call(20), times), 14),
        (chain(fibonacci.call(6)), 8),
        (chain(become.call("large")), ["x" * 1000] * 100),
        (chain(become.call("skips"), note.call("never")), None),
        (gather([become.call("skips"), times.call(1)], into=total), 2),
    ],
)
async def test_result_of_returned_flow_becomes_result_of_step(flow, result):
    async with shop.testing(roles=("tier-executor",)):
        assert await run(flow) == result
    assert not seen


@pytest.mark.expensive
async def test_returned_flow_can_span_several_batches():
    async with shop.testing():
        handle = await chain(fan_out.call(PAGE + 1), total).submit()
        assert await handle.result(60) == PAGE * (PAGE + 1)
        steps = [(step.state, step.parent) async for step in handle.steps()]
    assert steps == [("replaced", None), ("succeeded", None), *[("succeeded", f"{handle}.1")] * (PAGE + 1)]


async def test_step_can_return_a_flow_while_its_flow_is_being_submitted():
    async with shop.testing(timings=Timings(retry_s=0.01)) as fog:
        submission = await shop.internals.submission(gather([become.call("call", "a"), times.call(5)]))
        first, *rest = submission.batches(1)
        await submission.add(first)
        await reach("a")
        seen.append("open a")
        await note.submit("other task")
        await eventually(lambda: "other task" in seen, "the other task")
        for batch in rest:
            await submission.add(batch)
        assert await submission.handle(shop.internals).result(30) == [4, 10]
        await fog.wait_idle()


async def test_returned_flow_is_cancelled_with_the_outer_flow():
    async with shop.testing():
        handle = await chain(become.call("holds")).submit()
        await reach("a")
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(30)
        for number in range(2, 32):
            await shop.handle(f"{handle}.{number}").outcome(30)
        assert await states(handle) == ["replaced", *["cancelled"] * 30]


async def test_failure_in_returned_flow_is_a_failure_of_the_step():
    async with shop.testing() as fog:
        members = [on_error(become.call("fails"), "on step"), on_error(become.call("absorbs"), "on absorbed")]
        failed, absorbed = await run(gather(members, errors="return"))
        assert (failed.error.type, absorbed.error) == ("ValueError", None)
        assert await handled(fog) == ["on inner", "on step"]


@pytest.mark.parametrize("fault", ["unavailable", "full"])
@pytest.mark.parametrize("wait_s", [0, 600])
async def test_returned_flow_waits_for_the_store(fault, wait_s):
    async with shop.testing(timings=Timings(flow_submit_s=wait_s, retry_s=0.01), skip_delays=False) as fog:
        handle = await chain(become.call("call", "a"), times).submit()
        await reach("a")
        setattr(fog.store, fault, True)
        seen.append("open a")
        if wait_s:
            await note.submit("other task")
            await eventually(lambda: "other task" in seen, "the other task")
        else:
            await fog.recorder.wait_for(TaskRequeued)
        setattr(fog.store, fault, False)
        fog.advance(0 if wait_s else 16)
        assert await handle.result(30) == 8
    assert seen.count("at a") == (1 if wait_s else 2)


@pytest.mark.parametrize(
    ("step", "words"),
    [(mistyped, ("int", "str")), (become.call("foreign"), ("foreign", "service")), (become.call("huge"), ("MiB",))],
)
async def test_invalid_returned_flow_fails_the_step(step, words):
    async with shop.testing() as fog:
        fog.store.max_memory = 4 << 20
        with raises(TaskFailed, *words):
            await run(chain(step))


async def test_flow_returning_task_can_be_submitted_directly():
    async with shop.testing():
        assert await (await fan_out.submit(2)).result(30) == [0, 2]


@pytest.mark.parametrize(
    ("call", "result"),
    [
        (fan_out.call(2), [0, 2]),
        (fan_out.call(0), []),
        pytest.param(fan_out_in_process.call(1), [0], marks=pytest.mark.system),
        (become.call("chain"), 8),
    ],
)
async def test_ordinary_task_submits_its_returned_flow(call, result):
    async with shop.testing():
        [handle] = await shop.submit_many([call])
        assert await handle.result(30) == result


async def test_scheduled_task_can_return_a_flow():
    async with other.testing() as fog:
        [run] = await fog.run_schedules(minutes=1, timeout=30)
        assert await other.handle(run.task_id).result(30) == [1, 1]


async def test_task_fails_if_the_flow_that_it_returns_cannot_be_submitted():
    async with shop.testing() as fog:
        fog.store.max_memory = 4 << 20
        with raises(TaskFailed, "MiB", type="StoreFull"):
            await (await become.submit("huge")).result(30)
