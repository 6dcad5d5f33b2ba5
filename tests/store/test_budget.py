"""The memory budget and holds, in virtual time. `test_equivalence.py` compares the scripts on Redis."""

from datetime import UTC, datetime, timedelta
from itertools import count

import pytest
from msgspec import Raw
from msgspec.structs import replace

from fogactors.embedded.journal import Journal
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import StoreError, StoreFull, TaskResultError
from fogactors.features.deadletters.store import DeadLetterEntry, DeadLetterIndex
from fogactors.features.flows.model import END, START, FlowNode
from fogactors.features.flows.store import FlowStore
from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.features.limits.store import BACKUPS, SHARE, Rule
from fogactors.features.schedules.store import ScheduleStore
from fogactors.features.steps.store import StepStore
from fogactors.store import AttemptStart, Store
from fogactors.store.budget import LEDGER_PAGE, MIN_RETENTION_S, Backpressure, FlowBackpressure
from fogactors.store.history import MIN_SHARE
from fogactors.store.statuses import WAITING_SHARE, StatusUpdate
from fogactors.testing.store import KitKeyspace
from fogactors.wire.messages import DeadLetterUpdate, TaskResult
from tests.features.flows import test_store as flows
from tests.features.limits.holder import Holder, entry
from tests.features.schedules.test_store import stored
from tests.support.errors import Mentions

pytestmark = pytest.mark.asyncio

AT = datetime(2030, 1, 1, tzinfo=UTC)
LIMIT = 2 << 20
LARGE = b'"%s"' % (b"x" * 20_000)
DAY = 86_400.0


class Small(KitKeyspace):
    """A keyspace of 2 MiB, whose clock moves only when the test changes `now`."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(lambda: self.now)
        self.max_memory = LIMIT


@pytest.fixture
def keyspace() -> Small:
    return Small()


@pytest.fixture
def store(keyspace) -> Store:
    return local_store(keyspace)


def result(task_id: str, **fields) -> TaskResult:
    return TaskResult(task_id=task_id, name="t", state="succeeded", value=Raw(LARGE), finished=AT, **fields)


async def overflow(store: Store, keyspace: Small) -> None:
    """Record three times as many results as the store can hold, one per second."""
    for number in range(300):
        await store.record_new([result(f"a-{number}")])
        keyspace.now += 1


async def fill(add) -> int:
    """Call `add` with increasing numbers until the store rejects it, and return the number of accepted calls."""
    for number in range(10_000):
        try:
            await add(number)
        except StoreFull, Backpressure:
            return number
    raise AssertionError("the store accepted everything")


def claim(store: Store, number: int):
    return store.claim(f"{number} {'k' * 2000}", "a-1", ttl_s=DAY)


def index(store: Store, offset: int):
    entry = DeadLetterEntry(id=f"a-{offset}", offset=offset, reason="failed", first=AT, last=AT)
    return DeadLetterIndex(store).apply(offset - 1 if offset else None, [entry], offset)


# -- Results


@pytest.mark.expensive
async def test_oldest_results_are_evicted_first(store, keyspace):
    await overflow(store, keyspace)
    kept = await store.finished([f"a-{number}" for number in range(300)])
    assert kept == [f"a-{number}" for number in range(300 - len(kept), 300)]
    usage = await store.budget.usage()
    assert 0.7 * LIMIT < usage.used < 0.8 * LIMIT
    assert usage.retention_s == pytest.approx(len(kept), abs=1)


@pytest.mark.expensive
async def test_evicted_result_is_reported_as_expired(store, keyspace):
    await overflow(store, keyspace)
    assert await store.expired(["a-0", "a-299", "a-300"]) == ["a-0"]


async def test_oldest_finished_tasks_are_forgotten_at_their_share(store, keyspace):
    ids = [f"{submitter:016x}-1" for submitter in range(2000)]
    for start in range(0, len(ids), 20):
        await store.record_new([replace(result(each), value=None) for each in ids[start : start + 20]], ttl_s=1)
        keyspace.now += 60
    remembered = await store.expired(ids)
    assert len(remembered) > 200
    assert remembered == ids[-len(remembered) :]
    used = keyspace.database.memory_bytes
    keyspace.delete("fog:finished:*")
    assert used - keyspace.database.memory_bytes < 0.05 * LIMIT


async def test_young_results_cause_backpressure_instead_of_being_evicted(store, keyspace):
    accepted = await fill(lambda number: store.record_new([result(f"a-{number}")]))
    keyspace.now += MIN_RETENTION_S - 1
    accepted += await fill(lambda number: store.record(result(f"a-{accepted + number}"), can_wait=True))
    assert len(await store.finished([f"a-{number}" for number in range(accepted)])) == accepted
    assert (await store.budget.usage()).has_backpressure
    await store.check_writable()  # There is still memory for heartbeats and permits.
    keyspace.now += 3
    assert await store.record_new([result("b-1")]) == []


async def test_minimum_retention_restarts_when_the_clock_is_set_back(store, keyspace):
    accepted = await fill(lambda number: store.record_new([result(f"a-{number}")]))
    task_ids = [f"a-{number}" for number in range(accepted)]
    keyspace.now -= 3600
    await fill(lambda number: store.record_new([result(f"b-{number}")]))
    keyspace.now += MIN_RETENTION_S - 1
    await fill(lambda number: store.record_new([result(f"c-{number}")]))
    assert await store.finished(task_ids) == task_ids
    keyspace.now += 3
    assert await store.record_new([result("d-1")]) == []


async def test_backpressure_admits_results_gradually(store, keyspace):
    ids = (f"a-{number}" for number in count())
    for _ in range(5):
        assert await fill(lambda _: store.record_new([result(next(ids))])) > 0
        keyspace.now += 5


@pytest.mark.expensive
@pytest.mark.parametrize("ttl_s", [600, 30 * DAY])
async def test_busy_task_does_not_displace_rare_results(store, keyspace, ttl_s):
    await store.record(result("b-1", result_ttl=ttl_s))
    await overflow(store, keyspace)
    assert await store.finished(["b-1", "a-0"]) == ["b-1"]


async def test_burst_does_not_evict_a_few_small_results(store, keyspace):
    await store.record(replace(result("b-1", result_ttl=30 * DAY), value=None))
    keyspace.now += 3600
    await fill(lambda number: store.record_new([result(f"a-{number}")]))
    assert await store.finished(["b-1"]) == ["b-1"]


async def test_many_small_ttl_classes_are_evicted(store, keyspace):
    ids = [f"b-{number}" for number in range(20)]
    for number, task_id in enumerate(ids):
        await store.record(replace(result(task_id, result_ttl=DAY * 1.2**number), value=Raw(b"1" * 15_000)))
    keyspace.now += 3600
    await fill(lambda number: store.record_new([result(f"a-{number}")]))
    assert 0 < len(await store.finished(ids)) < 10


async def fill_with_old_results(store: Store, keyspace: Small) -> None:
    for number in range(100):
        await store.record_new([result(f"b-{number}", result_ttl=DAY)])
        keyspace.now += 1
    keyspace.now += DAY / 2


@pytest.mark.expensive
async def test_old_results_with_long_ttl_do_not_displace_new_ones(store, keyspace):
    await fill_with_old_results(store, keyspace)
    await overflow_slowly(store, keyspace)
    old, new = [await store.finished([f"{name}-{number}" for number in range(150)]) for name in "ba"]
    assert len(new) == pytest.approx(len(old), abs=2)
    assert old == [f"b-{number}" for number in range(100 - len(old), 100)]


@pytest.mark.expensive
async def test_effective_retention_is_the_lowest_of_all_ttls(store, keyspace):
    await fill_with_old_results(store, keyspace)
    await overflow_slowly(store, keyspace)
    before = (await store.budget.usage()).retention_s
    for number in range(100, 130):  # Each of these evicts a result that is half a day old.
        await store.record_new([result(f"b-{number}", result_ttl=DAY)])
        keyspace.now += 2
        assert (await store.budget.usage()).retention_s <= 2 * before < 900


async def test_expired_results_are_uncounted_behind_longer_lived_ones(store, keyspace):
    await store.record(result("b-1", result_ttl=DAY))
    before = (await store.budget.usage()).kinds["results"]
    await store.record(result("a-1", result_ttl=900))
    keyspace.now += 901
    await store.budget.trim()
    assert (await store.budget.usage()).kinds["results"] == before


async def test_replaced_result_is_not_evicted_with_its_predecessor(store, keyspace):
    await store.record(result("b-1"))
    keyspace.now += 60
    await store.record(result("b-1", generation=1))
    await fill(lambda number: store.record_new([result(f"a-{number}")]))
    assert await store.finished(["b-1"]) == ["b-1"]


@pytest.mark.expensive
async def test_eviction_removes_attempts_steps_and_flows(store, keyspace):
    await store.start_attempt(AttemptStart("b-1", 0, 1, "", 0, "w:1"), ttl_s=DAY)
    await StepStore(store).put("b-1", "charge", "1", DAY)
    await store.record(result("b-1"))
    await StepStore(store).expire("b-1", DAY)
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    await store.cancel(flows.result(0, "cancelled"))
    await FlowStore(store).close(flows.ID, DAY)
    await overflow(store, keyspace)
    assert keyspace.keys("*b-1*") + keyspace.keys("*.flow*") == []
    assert await store.cancelled() == {flows.ID: 0}


@pytest.mark.parametrize("is_resumed", [False, True])
async def test_failed_flow_is_evicted_after_it_was_reopened(store, keyspace, is_resumed):
    await FlowStore(store).add(flows.HEAD, flows.joined(25), 60)
    await store.record_new([flows.result(number, value=LARGE) for number in range(3, 26)])
    await store.record(flows.result(1, "failed"))
    await FlowStore(store).close(flows.ID, 1, 0, failed_ttl_s=DAY)
    keyspace.now += 60
    if is_resumed:
        await FlowStore(store).resume(flows.ID)
    await store.record(flows.result(2, "failed"))
    await FlowStore(store).close(flows.ID, 1, int(is_resumed), failed_ttl_s=DAY)
    keyspace.now += 60
    keyspace.max_memory = LIMIT // 2
    await fill(lambda number: store.record(result(f"a-{number}"), can_wait=True))
    assert await FlowStore(store).state(flows.ID) is None
    keyspace.now += DAY
    await store.budget.trim()
    assert not any((await store.budget.usage()).kinds.values())


@pytest.mark.expensive
async def test_failed_flow_is_evicted_as_a_whole(store, keyspace):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    await store.record(flows.result(1, "failed"))
    await FlowStore(store).close(flows.ID, 1, 0, failed_ttl_s=DAY)
    assert (await store.budget.usage()).kinds["flows"] == 0
    await overflow(store, keyspace)
    assert keyspace.keys("*.flow*") == []


async def test_unattainable_limit_evicts_nothing(store, keyspace):
    await store.record(result("a-1"))
    keyspace.now, keyspace.max_memory = 100, 1
    with pytest.raises(StoreFull):
        await store.record_new([result("a-2")])
    await store.budget.trim()
    assert await store.finished(["a-1"]) == ["a-1"]


@pytest.mark.expensive
async def test_trim_recovers_from_a_lowered_limit(store, keyspace):
    await overflow(store, keyspace)
    keyspace.now += 60
    keyspace.max_memory = LIMIT // 2
    await store.budget.trim()
    await store.check_writable()


@pytest.mark.expensive
async def test_history_shrinks_when_memory_is_short(store, keyspace):
    for _ in range(50):
        await store.history.append(b"x" * 20_000)
    for number in range(300):
        await store.record_new([result(f"a-{number}")])
        await store.history.append(b"x")
        keyspace.now += 1
    assert (await store.budget.usage()).kinds["history"] < 2 * MIN_SHARE * LIMIT


async def test_usage_returns_to_zero_when_everything_has_expired(store, keyspace):
    await claim(store, 1)
    for name in "ab":
        await StepStore(store).put("a-1", name, "1", DAY)
        keyspace.now += 1000
    await store.holds.hold("a-1", ["a-2", "a-3"], DAY)
    await store.record_new([result("a-2"), result("a-4")])
    await store.cancel(replace(result("a-5"), state="cancelled"), keep_s=DAY)
    await ScheduleStore(store).swap("s/a", "", stored("s/a", "1", 0))
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    assert sum(map(bool, (await store.budget.usage()).kinds.values())) == 7
    await ScheduleStore(store).swap("s/a", "1", None)
    await FlowStore(store).close(flows.ID, 60)
    keyspace.now += 2 * DAY
    await store.budget.trim()
    assert not any((await store.budget.usage()).kinds.values())
    assert sorted(keyspace.keys("*")) == ["fog:budget:usage", "fog:finished:0"]


# -- Live data


@pytest.mark.expensive
async def test_new_idempotency_keys_are_rejected_and_existing_ones_kept(store, keyspace):
    accepted = await fill(lambda number: claim(store, number))
    with pytest.raises(StoreFull) as rejection:
        await claim(store, accepted)
    assert str(rejection.value) == Mentions("idempotency keys", "2.0 MiB", "fogactors status")
    await overflow_slowly(store, keyspace)
    for number in range(accepted):
        await claim(store, number)


async def overflow_slowly(store: Store, keyspace: Small) -> None:
    for number in range(150):
        await store.record_new([result(f"a-{number}", result_ttl=900)])
        keyspace.now += 3


async def test_one_kind_cannot_lock_out_the_others(store):
    await fill(lambda number: claim(store, number))
    assert await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    assert await ScheduleStore(store).swap("s/a", "", stored("s/a", "1", 0))
    assert await StepStore(store).get("a-1", "charge") is None


async def test_new_flows_are_rejected_while_running_flows_finish(store):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    await fill(lambda number: FlowStore(store).add(replace(flows.HEAD, id=f"b-{number}.flow"), flows.joined(20), 60))
    while numbers := await flows.take(store):
        await store.record_new([flows.result(number) for number in numbers])
    assert await flows.states(store) == ["succeeded"] * 3


@pytest.mark.expensive
async def test_manually_closed_flows_stop_counting(store):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    still_open = (await store.budget.usage()).kinds["flows"]
    added = await fill(
        lambda number: FlowStore(store).add(replace(flows.HEAD, id=f"b-{number}.flow"), flows.joined(), 60)
    )
    for number in range(added):
        await store.transport.command("close", "ZREM", "fog:flow:due", f"b-{number}.flow")
        await store.transport.command("close", "PEXPIRE", f"fog:flow:b-{number}.flow", 900_000)
    await store.budget.trim()
    assert (await store.budget.usage()).kinds["flows"] == still_open


@pytest.mark.expensive
async def test_manually_removed_schedule_stops_counting(store, keyspace):
    keyspace.max_memory = 10 * LIMIT
    for number in range(LEDGER_PAGE):
        await ScheduleStore(store).swap(f"s/{number:03}", "", stored(f"s/{number:03}", "1"))
    remaining = (await store.budget.usage()).kinds["schedules"]
    await ScheduleStore(store).swap("s/last", "", stored("s/last", "1"))
    await store.transport.command("remove", "DEL", "fog:schedule:state:s/last")
    for _ in range(2):
        await store.budget.trim()
    assert (await store.budget.usage()).kinds["schedules"] == remaining


@pytest.mark.parametrize("kind", ["flows", "schedules"])
@pytest.mark.parametrize("drift", [-LIMIT, LIMIT])
async def test_trim_corrects_counters_that_differ_from_the_ledger(store, keyspace, kind, drift):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    before = (await store.budget.usage()).kinds
    keyspace.execute("HINCRBY", "fog:budget:usage", kind, drift)
    await store.budget.trim()
    assert (await store.budget.usage()).kinds == before
    assert int(keyspace.execute("HGET", "fog:budget:usage", kind)) == before[kind]


async def test_flow_that_outgrows_its_share_fails(store, keyspace):
    await FlowStore(store).add(flows.HEAD, flows.joined(100), 60)
    for number in await flows.take(store):
        await store.record_new([flows.result(number, value=LARGE)])
        keyspace.now += 2
    [failure] = (await FlowStore(store).results(flows.ID, START, 0)).items
    assert (failure.state, failure.error.type) == ("failed", "StoreFull")
    assert (await FlowStore(store).take(flows.ID, 1, 60)).is_finished
    assert (await store.budget.usage()).kinds["flows"] <= 0.3 * LIMIT


async def test_retry_advances_the_flow_after_a_partly_failed_record(store, keyspace):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    large = flows.result(1, value=LARGE)
    keyspace.execute("SET", "fog:budget:ledger", "the wrong type")
    with pytest.raises(StoreError):
        await store.record(large)
    keyspace.delete("fog:budget:ledger")
    for _ in range(2):
        assert await store.record(large) == "recorded"
    assert (await FlowStore(store).results(flows.ID, 1, 0)).items == [large]
    assert (await FlowStore(store).state(flows.ID)).finished == 1
    assert len(LARGE) < (await store.budget.usage()).kinds["flows"] < 2 * len(LARGE)


async def add_flows(store: Store, nodes: list[FlowNode], count: int) -> list[str]:
    ids = [f"b-{number}.flow" for number in range(count)]
    for flow_id in ids:
        await FlowStore(store).add(replace(flows.HEAD, id=flow_id), nodes, 60)
    return ids


async def offer(store: Store, keyspace: Small, step_ids: list[str]) -> list[str]:
    """Try to record a large result for each step, and return the steps whose results must wait."""
    waiting = []
    for step_id in step_ids:
        keyspace.now += 3  # Let earlier results become evictable.
        try:
            await store.record(result(step_id), can_wait=True)
        except FlowBackpressure:
            waiting.append(step_id)
    return waiting


def chained(length: int) -> list[FlowNode]:
    return [flows.step(at + 1, after=at, slot=END if at + 1 == length else "") for at in range(length)]


async def backlog(store: Store, keyspace: Small, length: int = 2) -> list[str]:
    """Use up the share of flows with the first results of many chains, and return the steps that must wait."""
    ids = await add_flows(store, chained(length), 60)
    waiting = await offer(store, keyspace, [f"{flow_id}.1" for flow_id in ids])
    assert 0 < len(waiting) < 30
    return waiting


async def test_result_waits_until_other_flows_have_finished(store, keyspace):
    first, *_ = await backlog(store, keyspace)
    assert await store.result(first) is None
    assert (await FlowStore(store).state(first.removesuffix(".1"))).end is None
    for flow_id in ("b-0.flow", "b-1.flow"):
        await FlowStore(store).close(flow_id, 1)
    assert await offer(store, keyspace, [first]) == []


async def test_result_that_finishes_its_flow_does_not_wait(store, keyspace):
    await backlog(store, keyspace)
    assert await offer(store, keyspace, [f"b-{number}.flow.2" for number in range(15)]) == []


async def test_started_flow_goes_before_flows_without_a_result(store, keyspace):
    first, *_ = await backlog(store, keyspace, length=3)
    assert await offer(store, keyspace, [first, "b-0.flow.2"]) == [first]


async def test_result_of_cancelled_flow_does_not_wait(store, keyspace):
    first, *_ = await backlog(store, keyspace)
    await store.cancel(replace(flows.result(0, "cancelled"), task_id=first.removesuffix(".1")))
    assert await offer(store, keyspace, [first]) == []


@pytest.mark.expensive
@pytest.mark.parametrize("shrinks", [False, True])
async def test_half_finished_gathers_finish_one_at_a_time(store, keyspace, shrinks):
    ids = await add_flows(store, flows.joined(20), 8)
    waiting = [f"{flow_id}.{number}" for number in range(1, 21) for flow_id in ids]
    while ids:
        waiting = await offer(store, keyspace, waiting)
        assert (await store.budget.usage()).kinds["flows"] < 0.8 * LIMIT
        complete = [flow_id for flow_id in ids if await FlowStore(store).results(flow_id, -1, 0)]
        assert complete
        for flow_id in complete:
            await FlowStore(store).close(flow_id, 1)
            ids.remove(flow_id)
        if shrinks:  # Every flow now finds that the other flows exceed the limit.
            keyspace.execute("HSET", "fog:budget:usage", "schedules", LIMIT // 6)


async def test_small_stalled_flow_does_not_block_a_larger_one(store, keyspace):
    await FlowStore(store).add(flows.HEAD, flows.joined(20), 60)
    await offer(store, keyspace, [f"{flows.ID}.{number}" for number in range(1, 5)])
    await backlog(store, keyspace)
    assert await offer(store, keyspace, [f"{flows.ID}.{number}" for number in range(5, 21)]) == []


@pytest.mark.parametrize("steps", [1, 2])
async def test_stalled_lead_does_not_block_small_flows(store, keyspace, steps):
    await FlowStore(store).add(flows.HEAD, chained(2), 60)
    ids = await add_flows(store, chained(3), 60)
    assert await offer(store, keyspace, [f"{flow_id}.{at + 1}" for at in range(steps) for flow_id in ids])
    assert await store.record(flows.result(1, value=b"1" * 2000), can_wait=True) == "recorded"


async def test_small_flows_cannot_exceed_the_share_of_flows(store, keyspace):
    await FlowStore(store).add(flows.HEAD, chained(2), 60)
    await backlog(store, keyspace)
    keyspace.execute("HINCRBY", "fog:budget:usage", "flows", LIMIT // 5)
    with pytest.raises(FlowBackpressure):
        await store.record(flows.result(1, value=b"1" * 2000), can_wait=True)


async def test_waiting_step_result_is_reported_for_a_minute(store, keyspace):
    await backlog(store, keyspace)
    assert (await store.budget.usage()).has_flow_backpressure
    keyspace.now += 61
    assert not (await store.budget.usage()).has_flow_backpressure


async def test_growing_flows_leave_memory_for_other_kinds(store, keyspace):
    ids = await add_flows(store, flows.joined(25), 5)
    await offer(store, keyspace, [f"{flow_id}.{number}" for number in range(1, 26) for flow_id in ids])
    assert (await store.budget.usage()).kinds["flows"] > 0.6 * LIMIT
    assert await StepStore(store).get("a-1", "charge") is None


async def test_oversized_flow_is_rejected_when_it_is_submitted(store):
    with pytest.raises(StoreFull) as rejection:
        await FlowStore(store).add(flows.HEAD, flows.joined(3000), 60)
    assert str(rejection.value) == Mentions("the flow needs", "maxmemory", "[store] memory_mb")


async def test_full_store_can_cancel_finish_and_close_a_flow(store, keyspace):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    keyspace.full = True
    assert (await store.cancel(flows.result(0, "cancelled"))).state == "cancelled"
    assert (await FlowStore(store).take(flows.ID, 1, 60)).is_finished
    await FlowStore(store).close(flows.ID, 1)
    assert (await store.budget.usage()).kinds["flows"] == 0


async def test_full_store_updates_schedules_but_rejects_new_ones(store, keyspace):
    await ScheduleStore(store).swap("s/a", "", stored("s/a", "1", 0))
    keyspace.full = True
    assert await ScheduleStore(store).swap("s/a", "1", stored("s/a", "2", 0))
    with pytest.raises(StoreFull):
        await ScheduleStore(store).swap("s/b", "", stored("s/b", "1", 0))


async def test_task_is_rejected_before_its_first_step_but_not_after(store):
    async def run_step(number: int) -> None:
        await StepStore(store).load(f"a-{number}")
        await StepStore(store).put(f"a-{number}", "first", LARGE.decode(), DAY)

    await fill(run_step)
    assert "first" in await StepStore(store).load("a-0")
    assert await StepStore(store).put("a-0", "second", "1", DAY) == "1"


async def test_steps_of_one_task_are_limited(store):
    with pytest.raises(TaskResultError, match=r"0\.2 MiB"):
        await fill(lambda number: StepStore(store).put("a-1", str(number), LARGE.decode(), DAY))


@pytest.mark.expensive
async def test_dead_letter_index_pauses_until_entries_are_purged(store):
    accepted = await fill(lambda offset: index(store, offset))
    assert await DeadLetterIndex(store).position() == accepted - 1
    for number in range(10):
        await DeadLetterIndex(store).mark(DeadLetterUpdate(id=f"a-{number}", state="purged", at=AT))
    assert await index(store, accepted) == accepted


@pytest.mark.expensive
async def test_purged_dead_letters_do_not_use_up_the_share(store, keyspace):
    keyspace.max_memory, rounds = LIMIT // 8, []
    for _ in range(4):
        start = sum(rounds)
        rounds.append(await fill(lambda number, start=start: index(store, start + number)))
        for number in range(start, sum(rounds)):
            await DeadLetterIndex(store).mark(
                DeadLetterUpdate(id=f"a-{number}", state="purged", at=AT + timedelta(days=1))
            )
    assert min(rounds) > 0.8 * max(rounds)


async def test_history_does_not_reduce_the_share_of_live_data(store):
    before = (await store.budget.usage()).limits["flows"]
    for _ in range(5):
        await store.history.append(b"x" * 200_000)
    assert (await store.budget.usage()).limits["flows"] == pytest.approx(before, rel=0.05)


@pytest.mark.expensive
async def test_provisional_record_is_not_evicted(store, keyspace):
    await store.record(result("b-1"), is_provisional=True)
    await overflow(store, keyspace)
    assert await store.finished(["b-1"]) == ["b-1"]


# -- Holds


@pytest.mark.expensive
async def test_hold_shorter_than_the_ttl_prevents_eviction(store, keyspace):
    await store.record(result("b-1"))
    await store.holds.hold("parent", ["b-1"], 400)
    await overflow(store, keyspace)
    assert await store.finished(["b-1"]) == ["b-1"]


@pytest.mark.expensive
@pytest.mark.parametrize("order", ["hold first", "record first", "hold, then batch"])
async def test_held_result_neither_expires_nor_is_evicted(store, keyspace, order):
    if order == "record first":
        await store.record(result("b-1"), ttl_s=100)
    await store.holds.hold("parent", ["b-1"], DAY)
    await (store.record_new([result("b-1")], ttl_s=100) if "batch" in order else store.record(result("b-1"), ttl_s=100))
    await overflow(store, keyspace)
    assert await store.finished(["b-1"]) == ["b-1"]


async def test_result_that_cannot_be_held_is_reported_for_a_minute(store, keyspace):
    await store.holds.hold("parent", [f"a-{number}" for number in range(50)], DAY)
    await store.record(result("a-0"))
    assert not (await store.budget.usage()).has_unheld_results
    for number in range(1, 50):
        await store.record(result(f"a-{number}"))
    await store.holds.release("parent", 900)
    assert (await store.budget.usage()).has_unheld_results
    keyspace.now += 61
    assert not (await store.budget.usage()).has_unheld_results


async def test_result_expires_after_its_last_holder_releases_it(store, keyspace):
    for holder in ("first", "second"):
        await store.holds.hold(holder, ["b-1", "b-2"], DAY)
    await store.record(result("b-1"))
    await store.record(result("b-2", result_ttl=500))
    await store.holds.release("first", 100)
    keyspace.now += 1000
    await store.holds.release("second", 100)
    assert (await store.budget.usage()).kinds["held_results"] == 0
    assert await store.finished(["b-1", "b-2"]) == ["b-1", "b-2"]
    keyspace.now += 101
    assert await store.finished(["b-1", "b-2"]) == ["b-2"]


async def test_held_flow_keeps_the_results_of_its_members(store, keyspace):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    await store.holds.hold("parent", [flows.ID], DAY)
    await store.record(flows.result(1))
    await store.record(flows.result(0))
    await FlowStore(store).close(flows.ID, 10)
    keyspace.now += 1000
    assert await FlowStore(store).results(flows.ID, 1, 0) is not None
    await store.holds.release("parent", 10)
    keyspace.now += 11
    assert await FlowStore(store).state(flows.ID) is None


# -- The embedded store


async def test_large_results_stay_on_disk_across_a_restart(tmp_path):
    for is_restart in (False, True):
        async with Journal.open(tmp_path, sync="normal") as journal:
            keyspace = Keyspace()
            keyspace.keep(journal)
            store = local_store(keyspace)
            if not is_restart:
                await store.record_new([result(f"a-{number}") for number in range(50)])
            assert await store.result("a-7") == result("a-7")
            assert keyspace.database.memory_bytes < 50_000
            assert keyspace.database.disk_bytes > 50 * len(LARGE)


@pytest.mark.expensive
async def test_deleting_every_key_frees_all_counted_memory(store, keyspace):
    await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
    await store.history.append(b"chunk")
    await overflow(store, keyspace)
    keyspace.delete("*")
    assert keyspace.database.memory_bytes == 0


async def add_all(store: Store, entries) -> int:
    """Add tasks with messages of a typical size, and return how many were accepted."""
    return sum(await Holder(store).add(*entries, body=b"x" * 400))


async def test_large_key_overflows_and_leaves_room_for_other_keys(store):
    assert 100 < await add_all(store, (entry(number, key="large") for number in range(1000))) < 500
    assert await add_all(store, (entry(f"small-{number}", key="small") for number in range(50))) == 50
    [backlog] = await limit_backlogs(store)
    assert backlog.is_partial


@pytest.mark.expensive
async def test_backlogs_of_all_limits_have_one_share(store, keyspace):
    for limit in "abcde":
        assert await add_all(store, (entry(f"{limit}-{n}", key=str(n // 2), limit=limit) for n in range(400)))
    assert keyspace.database.memory_bytes < 1.3 * SHARE * LIMIT


async def test_task_that_can_start_is_accepted_when_its_limit_overflows(store):
    await add_all(store, (entry(number, key=str(number // 20)) for number in range(1000)))
    assert await Holder(store).add(entry("waits", key="0"), entry("starts", key="new")) == [False, True]


@pytest.mark.expensive
async def test_new_key_waits_while_the_rates_of_other_keys_use_the_share(store, keyspace):
    holder = Holder(store)
    rule = Rule(interval=60)
    number = 0
    while claimed := await holder.claim(entries=[entry(number, rule, key=str(number))]):
        await holder.finish(*claimed)
        number += 1
    assert number > 2000
    keyspace.execute("DEL", BACKUPS)  # A worker's sweep would have removed these.
    assert keyspace.database.memory_bytes < SHARE * LIMIT

    keyspace.now += 61
    await holder.announce(rule)
    assert await holder.claim(entries=[entry("new", rule, key="new")]) == ["new"]


async def test_finished_tasks_leave_no_state(store, keyspace):
    holder = Holder(store)
    claimed = await holder.claim(entries=[entry(key, key=key) for key in "abc"])
    await holder.finish(*claimed)
    kept = {key.removeprefix("fog:limit:") for key in keyspace.keys("*")}
    assert kept == {"backups", "last:first", "limits", "usage"}
    assert keyspace.execute("HGET", "fog:limit:usage", "bytes") == b"0"


async def test_statuses_of_waiting_tasks_have_a_share(store, keyspace):
    waiting = [StatusUpdate(f"a-{number}", 1, b"x" * 200, is_waiting=True) for number in range(1000)]
    await store.statuses.update([*waiting, StatusUpdate("running", 1, b"{}")], 10)
    assert keyspace.database.memory_bytes < 1.1 * WAITING_SHARE * LIMIT
    assert [bool(await store.statuses.get(each)) for each in ("a-0", "a-999", "running")] == [True, False, True]
    await store.statuses.update([StatusUpdate("a-0", 2), waiting[-1]], 10)
    assert await store.statuses.get("a-999")


async def test_small_result_cannot_exceed_the_memory_limit(store, keyspace):
    await store.record_new([replace(result("a-1"), value=None)])
    keyspace.full = True
    with pytest.raises(StoreFull):
        await store.record_new([replace(result("a-2"), value=None)])
    assert await store.expired(["a-2"]) == []


@pytest.mark.expensive
async def test_small_results_get_backpressure_before_the_store_is_full(store):
    await fill(lambda number: store.record_new([replace(result(f"a-{number}"), value=Raw(b"1" * 1500))]))
    assert (await store.budget.usage()).used < 0.9 * LIMIT
