"""The contract of the windows that flows share, for all implementations."""

import pytest
from msgspec import Raw
from msgspec.structs import replace

from fogactors.features.flows.model import FlowNode, ReadyStep, WindowTurn
from fogactors.features.flows.store import FlowStore
from fogactors.wire.codec import encode
from fogactors.wire.messages import TaskMessage
from tests.features.flows.test_store import AT, HEAD, ID, TASK, result

pytestmark = pytest.mark.asyncio

WINDOW = 3
OTHER = "b-1.flow"


async def add(store, flow_id: str, steps: str) -> None:
    """Add the members of a gather. Each word of `steps` is a task name, optionally followed by `@<queue>`."""
    nodes = [
        FlowNode(number=number, slot=f"-1:{number}", name=word[0], queue=word[2:] or "q", task=TASK)
        for number, word in enumerate(steps.split(), 1)
    ]
    await FlowStore(store).add(replace(HEAD, id=flow_id), nodes, 60)


async def take(store, flow_id: str, turn: WindowTurn | None = None, lease_s: float = 60) -> list[ReadyStep]:
    steps = (await FlowStore(store).take(flow_id, WINDOW, lease_s, turn)).steps
    await FlowStore(store).confirm(flow_id, numbers(steps))
    return list(steps)


async def release(store, step: ReadyStep, lease_s: float = 60) -> list[WindowTurn]:
    return await FlowStore(store).release("q", step.sequence, WINDOW, lease_s, 8)


async def defer(store, number: int, hops: int = 1, delay_s: float = 60, window: int = WINDOW) -> bool:
    return await FlowStore(store).defer(ID, number, copy(hops), delay_s, window)


def copy(hops: int) -> bytes:
    return encode(TaskMessage(id="a", name="a", created=AT, hops=hops))


def numbers(steps) -> list[int]:
    return [step.number for step in steps]


async def test_flows_share_the_window_of_each_queue(store):
    await add(store, ID, "a a")
    await add(store, OTHER, "a a a a@r")
    assert numbers(await take(store, ID)) == [1, 2]
    assert numbers(await take(store, OTHER)) == [1, 4]


async def test_tasks_of_a_flow_alternate(store):
    await add(store, ID, "a a a a b")
    assert numbers(await take(store, ID)) == [1, 5, 2]


async def test_report_frees_the_slots_of_all_earlier_steps_once(store):
    await add(store, ID, "a " * 9)
    first, second, _ = await take(store, ID)
    for step in (second, second, first):
        await release(store, step)
    assert numbers(await take(store, ID)) == [4, 5]


async def test_flow_cannot_overtake_waiting_flows(store):
    await add(store, OTHER, "a " * 9)
    await add(store, ID, "a a")
    await add(store, "c-1.flow", "a a")
    first, second, _ = await take(store, OTHER)
    assert await take(store, ID) == await take(store, "c-1.flow") == []
    assert await release(store, first) == [WindowTurn(OTHER, "q", 1)]
    assert await take(store, OTHER) == []
    assert await release(store, second) == [WindowTurn(ID, "q", 1), WindowTurn("c-1.flow", "q", 1)]
    assert numbers(await take(store, ID, WindowTurn(ID, "q", 1))) == [1]


async def test_finished_flow_leaves_the_waiting_list(store):
    await add(store, ID, "a " * 9)
    steps = await take(store, ID)
    await store.cancel(result(0, "cancelled"))
    await take(store, ID)
    assert await release(store, steps[-1]) == []


async def test_flow_becomes_due_if_its_turn_is_not_used(store):
    await add(store, ID, "a " * 9)
    steps = await take(store, ID)
    assert await FlowStore(store).due(10) == []
    await release(store, steps[-1], lease_s=0)
    assert await FlowStore(store).due(10) == [ID]


async def test_unfinished_steps_of_a_flow_are_limited(store):
    await add(store, ID, "a " * 12)
    for _ in range(3):
        await release(store, (await take(store, ID))[-1])
    assert await take(store, ID) == []
    await store.record(result(1))
    assert numbers(await take(store, ID)) == [10]


async def test_unfinished_steps_do_not_block_another_task(store):
    await add(store, ID, "a " * 12)
    for _ in range(3):
        await release(store, (await take(store, ID))[-1])
    await FlowStore(store).add(HEAD, [FlowNode(number=13, slot="-1:13", name="b", queue="q", task=TASK)], 60)
    assert numbers(await take(store, ID)) == [13]


async def test_probe_reopens_window_after_its_steps_are_lost(store, harness):
    await add(store, OTHER, "a a a")
    await take(store, OTHER, lease_s=0.05)
    await add(store, ID, "a " * 9)
    await harness.advance(0.1)
    [probe] = await take(store, ID)
    assert await take(store, ID) == []
    [turn] = await release(store, probe)
    assert numbers(await take(store, ID, turn)) == [2, 3, 4]


async def test_interval_between_probes_is_limited_until_they_fill_a_second_window(store, harness):
    await add(store, ID, "a")
    harness.execute("HSET", "fog:window:state:q", "sent", 1099, "received", 0)
    assert len((await FlowStore(store).take(ID, 1000, 0.001)).steps) == 1
    await harness.advance(0.05)
    await add(store, OTHER, "a")
    assert len((await FlowStore(store).take(OTHER, 1000, 0.001)).steps) == 1


async def test_step_from_before_a_data_loss_frees_no_slots(store, harness):
    await add(store, ID, "a a a")
    old = await take(store, ID)
    await harness.wipe()
    await harness.advance(0.01)
    await add(store, OTHER, "a " * 9)
    await take(store, OTHER)
    assert await release(store, old[-1]) == []


@pytest.mark.parametrize("key", ["state", "waiting", "delayed"])
async def test_corrupt_window_is_replaced(store, harness, key):
    harness.execute("SET", f"fog:window:{key}:q", "corrupt")
    await add(store, ID, "a")
    assert numbers(await take(store, ID)) == [1]
    assert not await defer(store, 1)


async def test_store_keeps_delayed_steps_beyond_one_window(store):
    await add(store, ID, "a a a")
    await take(store, ID)
    assert [await defer(store, number, window=2) for number in (1, 2, 3, 3)] == [False, False, True, True]


async def test_deferred_step_returns_through_the_window_when_due(store, harness):
    await add(store, ID, "a a a a")
    steps = await take(store, ID)
    assert await defer(store, 1, delay_s=0.05)
    assert await defer(store, 2)
    await harness.advance(0.1)
    assert await FlowStore(store).due(10) == [ID]
    assert await take(store, ID) == []
    await release(store, steps[-1])
    assert [(step.number, step.task) for step in await take(store, ID)] == [(4, TASK), (1, Raw(copy(1)))]


async def test_stale_duplicate_does_not_replace_a_deferred_step(store, harness):
    await add(store, ID, "a")
    await take(store, ID)
    assert await defer(store, 1, hops=2, delay_s=0.01, window=0)
    assert not await defer(store, 1, hops=3, window=0)
    await harness.advance(0.05)
    assert numbers(await take(store, ID)) == [1]
    assert not await defer(store, 1, hops=1, window=0)
