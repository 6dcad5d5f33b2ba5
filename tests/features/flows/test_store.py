"""The contract of `FlowStore`, for all implementations."""

from contextlib import suppress
from datetime import UTC, datetime

import pytest
from msgspec import Raw

from fogactors.embedded.journal import Journal
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import StoreError
from fogactors.features.flows.model import (
    END,
    PAGE,
    START,
    FlowHead,
    FlowNode,
    FlowState,
    FlowWork,
    ReadyStep,
    ResultPage,
)
from fogactors.features.flows.store import FlowStore, decode_work, take_follow_up
from fogactors.store import Store
from fogactors.wire.messages import TaskResult

pytestmark = pytest.mark.asyncio

AT = datetime(2030, 1, 1, tzinfo=UTC)
ID = "a-1.flow"
HEAD = FlowHead(id=ID, name="gather(a)", created=AT, correlation_id=ID)
TASK = Raw('{"n":12345678901234567890,"ä":[]}'.encode())


def step(number: int, **fields) -> FlowNode:
    return FlowNode(number=number, name=f"t{number}", task=TASK, **fields)


def joined(members: int = 2) -> list[FlowNode]:
    steps = [step(at + 1, slot=f"-1:{at}") for at in range(members)]
    return [*steps, FlowNode(number=-1, members=members), step(members + 1, after=-1, slot=END)]


def result(number: int, state="succeeded", value=b'{"state":"other"}', **fields) -> TaskResult:
    task_id = f"{ID}.{number}" if number else ID
    return TaskResult(task_id=task_id, name="t", state=state, value=Raw(value), finished=AT, **fields)


async def take(store, window: int = 1000, lease_s: float = 60) -> list[int]:
    return [each.number for each in (await FlowStore(store).take(ID, window, lease_s)).steps]


async def states(store) -> list[str]:
    return [each.state for each in await FlowStore(store).steps(ID, 1)]


async def test_gather_completes_only_once_even_if_steps_and_results_are_written_twice(store):
    assert await FlowStore(store).add(HEAD, joined(), 60)
    assert await take(store) == [1, 2]
    for generation in (0, 0, 1):
        await store.record(result(2, generation=generation))
        await FlowStore(store).add(HEAD, joined(), 60)
    assert await take(store) == []
    assert await states(store) == ["submitted", "succeeded", "pending"]
    assert await FlowStore(store).results(ID, -1, 0) is None
    assert await FlowStore(store).due(10) == []
    await store.record_new([result(1)])
    assert await FlowStore(store).due(10) == [ID]
    assert (await take(store), await take(store)) == ([3], [])
    assert await FlowStore(store).results(ID, -1, 0) == ResultPage([result(1), result(2)], 2)


async def test_result_for_corrupt_flow_is_stored_instead_of_waiting(store):
    await FlowStore(store).add(HEAD, joined(), 60)
    await store.transport.command("corrupt a flow", "HSET", f"fog:flow:{ID}", "node:1", "not JSON")
    large = result(1, value=b"1" * 1000)
    with suppress(StoreError):
        await store.record(large, can_wait=True)
    assert await store.result(large.task_id) == large


async def test_gather_does_not_complete_until_the_whole_flow_is_submitted(store):
    for node in joined()[:2]:
        await FlowStore(store).add(HEAD, [node], 60)
        assert await take(store) == [node.number]
        await store.record(result(node.number))
    assert await FlowStore(store).results(ID, -1, 0) is None
    await FlowStore(store).add(HEAD, joined()[2:], 60)
    assert await take(store) == [3]


async def test_unconfirmed_steps_can_be_reclaimed_after_lease_expires(store, harness):
    await FlowStore(store).add(HEAD, joined(3), 60)
    await take(store, lease_s=0.05)
    await FlowStore(store).confirm(ID, [1])
    await store.record(result(2))
    await harness.advance(0.1)
    assert await FlowStore(store).take(ID, 1, 0.05) == FlowWork((ReadyStep(3, TASK, is_repeat=True),), in_flight=2)
    await harness.advance(0.1)
    assert await FlowStore(store).due(10) == [ID]


async def test_steps_count_against_the_concurrency_window_until_they_finish(store):
    await FlowStore(store).add(HEAD, joined(5), 60)
    assert await take(store, window=2) == [1, 2]
    await store.record(result(1))
    await FlowStore(store).confirm(ID, [1, 2])
    assert await take(store, window=2) == [3]


@pytest.mark.parametrize("number", [START, 1, 3])
async def test_first_failure_or_cancellation_ends_flow(store, number):
    await FlowStore(store).add(HEAD, joined(), 60)
    await store.cancel(result(number, "cancelled"))
    await store.record(result(2, "failed"))
    work = await FlowStore(store).take(ID, 10, 60)
    assert (work.is_finished, work.steps, work.state) == (True, (), await FlowStore(store).state(ID))
    assert await FlowStore(store).state(ID) == FlowState(HEAD, 3, 1 + bool(number), number, has_failed=bool(number))
    assert await FlowStore(store).results(ID, number, 0) == ResultPage([result(number, "cancelled")], is_gather=False)
    assert await states(store) == ["cancelled", "failed", "cancelled"]
    assert await FlowStore(store).add(HEAD, [step(4)], 60) == bool(number)  # A failed flow can still be resumed.


async def test_gather_member_reports_the_error_of_its_failed_step(store):
    await FlowStore(store).add(HEAD, [step(1, error_slot="-1:0")], 60)
    await store.record(result(1, "failed"))
    inner = [step(3, slot="-2:0", error_slot="-1:1"), FlowNode(number=-2, slot="-1:1", members=1)]
    outer = FlowNode(number=-1, slot=END, members=2, returns_errors=True)
    await FlowStore(store).add(HEAD, [step(2, after=1, slot="-1:0"), *inner, outer], 60)
    assert await take(store) == [3]
    await store.record(result(3))
    assert (await FlowStore(store).state(ID)).end == -1
    assert await FlowStore(store).results(ID, -1, 0) == ResultPage([result(1, "failed"), -2], 2, returns_errors=True)


@pytest.mark.parametrize(("added", "is_finished"), [(3, True), (4, False)])
async def test_expired_submitter_lease_fails_only_partially_submitted_flows(store, harness, added, is_finished):
    await FlowStore(store).add(HEAD, joined()[:added], 0.05)
    await take(store, lease_s=0.05)
    await FlowStore(store).confirm(ID, [1, 2])
    await harness.advance(0.1)
    assert (await FlowStore(store).take(ID, 10, 60)).is_finished == is_finished


async def test_flow_and_its_results_expire_only_after_the_flow_is_closed(store, harness):
    await FlowStore(store).add(HEAD, joined(), 60)
    await store.record(result(1, "failed"), ttl_s=0.05)
    await harness.advance(0.1)
    assert await FlowStore(store).results(ID, 1, 0) == ResultPage([result(1, "failed")], is_gather=False)
    await FlowStore(store).close(ID, 0.05)
    await store.record(result(2))
    assert (await FlowStore(store).due(10), await FlowStore(store).take(ID, 10, 60)) == ([], FlowWork())
    await harness.advance(0.1)
    assert await store.record(result(3)) == "recorded"
    assert not await FlowStore(store).add(HEAD, [step(4)], 60)
    assert (await FlowStore(store).state(ID), await states(store)) == (None, [])


async def test_pages_are_limited_by_count_and_by_size(store):
    await FlowStore(store).add(HEAD, joined(PAGE + 10), 60)
    taken = await FlowStore(store).take(ID, 1000, 60)
    assert (len(taken.steps), taken.has_more, len(await states(store))) == (PAGE, True, PAGE)
    large = b'"%b"' % (b"x" * 60_000)
    await store.record_new([result(n, value=large if n > PAGE else b"1") for n in range(1, PAGE + 11)])
    assert [len((await FlowStore(store).results(ID, -1, start)).items) for start in (0, PAGE, PAGE + 9)] == [PAGE, 5, 1]


async def test_later_run_of_a_step_discards_the_staged_nodes_of_an_earlier_run(store):
    flows = FlowStore(store)
    await flows.add(HEAD, [step(1, slot=END)], 60)
    assert await take(store) == [1]

    def returned(reserved):
        return [step(reserved.steps + 1, parent=1, after=reserved.gate, slot=END)]

    early = returned(await flows.reserve(ID, 1, 0, "early", [step(1)]))
    assert await flows.stage(ID, 1, 0, "early", early, is_last=False) == "staged"
    await store.cancel(result(2, "cancelled"))
    assert (await take(store), await states(store)) == ([], ["submitted"])
    late = returned(await flows.reserve(ID, 1, 0, "late", [step(1)]))
    assert await flows.stage(ID, 1, 0, "early", early, is_last=True) == "wait"
    assert await flows.stage(ID, 1, 0, "late", late, is_last=True) == "replaced"
    assert await flows.reserve(ID, 1, 0, "third", [step(1)]) == "replaced"
    await store.record(result(1, "failed"))
    assert await take(store) == [3]
    await store.record(result(3))
    assert await flows.state(ID) == FlowState(HEAD, 2, 2, 3)


async def test_result_of_a_step_discards_the_nodes_that_another_run_has_staged(store):
    await FlowStore(store).add(HEAD, [step(1), step(2, after=1, slot=END)], 60)
    size = (await store.budget.usage()).kinds["flows"]
    nodes = [step(3, parent=1, after=(await FlowStore(store).reserve(ID, 1, 0, "a", [step(1)])).gate, slot="1:0")]
    await FlowStore(store).stage(ID, 1, 0, "a", nodes, is_last=False)
    await store.record(result(1))
    assert await FlowStore(store).stage(ID, 1, 0, "a", nodes, is_last=True) == "obsolete"
    assert (await take(store), (await store.budget.usage()).kinds["flows"]) == ([2], size)


async def test_restored_flow_does_not_reuse_the_numbers_of_returned_steps(store):
    await FlowStore(store).add(HEAD, [step(1, slot=END)], 60)
    await FlowStore(store).reopen(ID, "a loss")
    reserved = await FlowStore(store).reserve(ID, 1, 0, "a", [step(1)])
    node = step(reserved.steps + 1, parent=1, after=reserved.gate, slot=END)
    await FlowStore(store).stage(ID, 1, 0, "a", [node], is_last=True)
    await store.record(result(2))  # This step was returned before the loss.
    assert (await states(store), await FlowStore(store).state(ID)) == (
        ["replaced", "pending"],
        FlowState(HEAD, 2, 1, None),
    )


@pytest.mark.expensive
async def test_returned_flows_can_be_nested_deeply(store):
    await FlowStore(store).add(HEAD, [step(1, slot=END)], 60)
    slot = END
    for number in range(1, 251):  # Lua allows only 200 levels for some kinds of calls.
        gate = (await FlowStore(store).reserve(ID, number, 0, "a", [step(1), FlowNode(number=-1)])).gate
        node = step(number + 1, parent=number, after=gate, slot=f"{gate - 1}:0")
        gathered = FlowNode(number=gate - 1, members=1, slot=slot)
        await FlowStore(store).stage(ID, number, 0, "a", [node, gathered], is_last=True)
        slot = node.slot
    await store.record(result(251))
    assert (await FlowStore(store).state(ID)).end == -2


@pytest.mark.parametrize(
    ("nodes", "end"), [([step(1, slot=END)], 1), ([step(1, slot="-1:0"), FlowNode(number=-1, members=1, slot=END)], -1)]
)
async def test_resume_uses_late_result_of_last_step(store, nodes, end):
    await FlowStore(store).add(HEAD, nodes, 60)
    await store.record(result(0, "failed"))  # The submitter was interrupted after its last batch.
    await store.record(result(1))
    assert await FlowStore(store).resume(ID) == "resumed"
    assert await FlowStore(store).state(ID) == FlowState(HEAD, 1, 1, end, generation=1)


async def test_unreadable_entry_does_not_hide_resumed_steps(store):
    await store.transport.command("corrupt the list", "ZADD", "fog:flow:resumed", 0, b"x:\xff")
    await resumed(store)
    assert [(each.task_id, each.generation) for each in await FlowStore(store).resumed()] == [(f"{ID}.1", 0)]


async def test_handler_is_taken_again_until_it_is_confirmed(store, harness):
    await FlowStore(store).add(HEAD, [step(-1, handles="flow"), step(1, handler=-1, slot=END)], 60)
    await store.record(result(1, "failed"))
    for is_repeat in (False, True):
        [run] = (await FlowStore(store).take(ID, 10, 0.05)).handlers
        assert run.is_repeat == is_repeat
        await FlowStore(store).close(ID, 60, 0)
        await harness.advance(0.1)
    await FlowStore(store).confirm_handlers(ID, [run.name])
    work = await FlowStore(store).take(ID, 10, 60)
    assert (work.is_finished, work.steps, work.state) == (True, (), await FlowStore(store).state(ID))


async def resumed(store) -> None:
    await FlowStore(store).add(HEAD, joined(), 60)
    await take(store)
    await store.record(result(1, "failed"))
    assert await FlowStore(store).resume(ID) == "resumed"


async def test_outcomes_from_before_a_resume_are_ignored(store):
    await resumed(store)
    await store.record(result(1, "failed"))
    assert await store.record(result(START, "failed")) == "duplicate"
    await FlowStore(store).close(ID, 60, 0)
    assert (await store.result(ID), await take(store)) == (None, [1])


async def test_step_reruns_if_cancelled_just_after_resume(store):
    await resumed(store)
    await store.record(result(2, "cancelled", code="flow_failed"))
    assert [(each.number, each.generation) for each in (await FlowStore(store).take(ID, 10, 60)).steps] == [
        (1, 1),
        (2, 1),
    ]


async def test_resume_skips_a_generation_that_finished_after_a_restore(store):
    await FlowStore(store).add(HEAD, joined(), 60)
    assert await take(store) == [1, 2]
    await store.record(result(1, "failed"))
    await store.record(result(1, generation=1))  # The restore has undone the resume that started this run.
    await FlowStore(store).resume(ID)
    assert [(each.number, each.generation) for each in (await FlowStore(store).take(ID, 10, 60)).steps] == [(1, 2)]


async def test_resumed_flow_no_longer_expires(store):
    await FlowStore(store).add(HEAD, joined(), 60)
    await store.record(result(1, "failed"))
    await FlowStore(store).close(ID, 0, 0, failed_ttl_s=60)
    assert await FlowStore(store).resume(ID) == "resumed"
    for key in ("", ":open", ":pending", ":ready"):
        assert await store.transport.command("read a TTL", "PTTL", f"fog:flow:{ID}{key}") == -1


async def test_replay_cannot_resume_a_flow_that_was_closed_as_corrupt(store):
    await FlowStore(store).add(HEAD, joined(), 60)
    await FlowStore(store).close(ID, 60)
    assert await FlowStore(store).resume(ID, 1, 1) == "incomplete"


async def test_partially_submitted_flow_cannot_be_resumed(store):
    await FlowStore(store).add(HEAD, joined()[:2], 60)
    await store.record(result(START, "failed"))
    assert await FlowStore(store).resume(ID) == "incomplete"


async def test_resumed_flow_does_not_expire_after_a_restart(tmp_path):
    async with Journal.open(tmp_path) as journal:
        keyspace = Keyspace()
        keyspace.keep(journal)
        store = local_store(keyspace)
        await FlowStore(store).add(HEAD, joined(), 60)
        await store.record(result(1, "failed"))
        await FlowStore(store).close(ID, 60, 0)
        await FlowStore(store).resume(ID)
    async with Journal.open(tmp_path) as journal:
        keyspace = Keyspace()
        keyspace.keep(journal)
        assert keyspace.execute("PTTL", f"fog:flow:{ID}") == -1


async def test_journal_keeps_flow_until_it_expires(tmp_path):
    def restored(journal: Journal) -> Store:
        keyspace = Keyspace()
        keyspace.keep(journal)
        return local_store(keyspace)

    async with Journal.open(tmp_path) as journal:
        store = restored(journal)
        await FlowStore(store).add(HEAD, joined(3), 60)
        await FlowStore(store).take(ID, 10, lease_s=0)
        await FlowStore(store).confirm(ID, [1])
        await store.record(result(2))
    async with Journal.open(tmp_path) as journal:
        store = restored(journal)
        assert await FlowStore(store).take(ID, 10, 60) == FlowWork((ReadyStep(3, TASK, is_repeat=True),), in_flight=2)
        await store.record_new([result(1), result(3)])
        assert await take(store) == [4]
        await store.record(result(4))
        await FlowStore(store).close(ID, 0)
    async with Journal.open(tmp_path) as journal:
        assert await FlowStore(restored(journal)).state(ID) is None
    async with Journal.open(tmp_path) as journal:
        assert [kind for kind in journal.entries if "fog:flow" in kind] == []


def recording(*results: TaskResult, flow_ids=(ID,)) -> tuple[dict, list]:
    """Return the arguments for `record_new` that take the next steps, and the list that receives the replies."""
    replies = []
    follow_ups = [(index, take_follow_up(flow_id, 10, 60, replies.append)) for index, flow_id in enumerate(flow_ids)]
    return {"results": results, "follow_ups": follow_ups}, replies


async def test_adding_a_flow_also_takes_its_first_steps(store):
    work = await FlowStore(store).add_and_take(HEAD, joined(), 60, 10, 60)
    assert [each.number for each in work.steps] == [1, 2]
    assert (await FlowStore(store).take(ID, 10, 60)).steps == ()


async def test_batch_of_results_takes_the_next_steps_once(store):
    await FlowStore(store).add_and_take(HEAD, joined(), 60, 10, 60)
    arguments, replies = recording(result(1), result(2), flow_ids=(ID, ID))
    assert await store.record_new(**arguments) == []
    [reply] = replies
    assert [each.number for each in decode_work(ID, reply).steps] == [3]


async def test_duplicate_result_takes_no_steps(store):
    await FlowStore(store).add_and_take(HEAD, joined(1), 60, 10, 60)
    await store.record(result(1))
    arguments, replies = recording(result(1))
    assert (await store.record_new(**arguments), replies) == ([0], [])


async def test_corrupt_flow_does_not_affect_other_results_in_its_batch(store):
    await FlowStore(store).add_and_take(HEAD, joined(), 60, 10, 60)
    await store.transport.command("corrupt", "HSET", f"fog:flow:{ID}", "node:1", "{")
    plain = TaskResult(task_id="b-1", name="t", state="succeeded", finished=AT)
    assert await store.record_new([result(1), plain]) == [0]
    assert await store.result("b-1") == plain
