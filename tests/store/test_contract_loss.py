"""Every store detects that it was erased or restored, and tells lost flows from expired ones."""

import time

import pytest

from fogactors.store.loss import MAX_GAPS, LossDetector, marked_flow_id
from fogactors.wire.messages import TaskResult
from tests.store.conftest import MemoryHarness

pytestmark = pytest.mark.asyncio

HOUR = 3600 * 10**6


def mark_in(hours: int) -> int:
    return time.time_ns() // 1000 + hours * HOUR


async def new_flow(client) -> str:
    """Return the ID of a flow that has no keys, like one that has finished and expired."""
    return marked_flow_id("a-1", await client.loss.mark())


async def test_intact_store_reports_no_loss(store, other):
    expired = await new_flow(store)
    await other.loss.mark()
    assert [await each.loss.erased(expired) for each in (store, other)] == [None, None]
    assert await store.loss.check() is None


async def test_erased_store_is_one_loss_for_all_clients(harness, store, other):
    await store.loss.mark()
    await other.loss.mark()
    await harness.wipe()
    loss = await store.loss.check()
    assert loss.since is None
    assert await other.loss.check() == await store.loss.check() == loss


async def test_acknowledgment_covers_only_the_loss_that_the_operator_saw(harness, store, other):
    await store.loss.mark()
    await harness.wipe()
    first = await store.loss.most_recent()
    assert not first.is_acknowledged
    await other.loss.acknowledge(first)
    assert (await store.loss.most_recent()).is_acknowledged

    restore = harness.backup()
    await store.loss.mark()
    restore()
    assert not (await store.loss.most_recent()).is_acknowledged


async def test_corrupt_acknowledgment_does_not_hide_a_loss(harness, store):
    await store.loss.mark()
    await harness.wipe()
    harness.execute("ZADD", "fog:loss:acknowledged", 1, "x")
    assert not (await store.loss.most_recent()).is_acknowledged


async def test_restore_is_detected_even_if_another_client_writes_first(harness, store, other):
    await store.loss.mark()
    await other.loss.mark()
    restore = harness.backup()
    await store.loss.mark()
    restore()
    await other.loss.mark()
    assert other.loss.latest is None
    assert (await store.loss.check()).since is not None


async def test_second_restore_of_the_same_backup_is_detected(harness, store):
    await store.loss.mark()
    restore, losses = harness.backup(), set()
    for _ in range(2):
        await store.loss.mark()
        restore()
        losses.add(await store.loss.check())
    assert len(losses - {None}) == 2


async def test_late_report_of_an_older_loss_does_not_hide_a_restore(harness, store, other):
    await store.loss.mark()
    restore = harness.backup()
    flow_id = await new_flow(store)
    restore()
    await other.loss.erased(marked_flow_id("a-1", mark_in(-1)), has_step=True)
    await store.loss.check()
    older, newer = await store.loss.recorded()
    assert older.until < newer.until
    assert await store.loss.erased(flow_id) == "lost"


async def test_restore_marker_is_reported_once_by_new_client(harness, store, other):
    await store.loss.mark()
    harness.execute("SET", "fog:loss:restored", int(time.time()))
    loss = await other.loss.check()
    assert loss.since is not None
    assert await store.loss.check() == loss


async def test_only_flows_between_backup_and_restore_are_lost(harness, store):
    before = await new_flow(store)
    await store.loss.mark()
    restore = harness.backup()
    between = await new_flow(store)
    restore()
    after = await new_flow(store)
    assert [await store.loss.erased(each) for each in (before, between, after)] == [None, "lost", None]


@pytest.mark.parametrize("has_backup", [False, True])
async def test_flow_id_reveals_loss_that_no_client_witnessed(harness, store, other, has_backup):
    if has_backup:
        await store.loss.mark()
    restore = harness.backup()
    flow_id = await new_flow(store)
    restore()
    await other.loss.mark()
    assert await other.loss.erased(flow_id) == "lost"
    assert other.loss.latest is None
    await other.record(TaskResult(task_id=flow_id, name="", state="failed", finished=other.clock.now()))
    await other.loss.erased(flow_id, has_step=True)
    assert other.loss.latest is not None


@pytest.mark.parametrize("hours", [-3, -1, 1])
async def test_lookup_of_foreign_id_is_not_a_store_wide_loss(harness, store, hours):
    harness.execute("ZADD", "fog:loss:marks", first := mark_in(-2), "earlier")
    harness.execute("ZADD", "fog:loss:gaps", first, 0)
    await store.loss.mark()
    await store.loss.erased(marked_flow_id("a-1", mark_in(hours)))
    assert await store.loss.check() is None


async def test_id_from_the_future_does_not_advance_the_marks(store):
    assert await store.loss.erased("x_fffffffffffff.flow", has_step=True) is None
    assert await store.loss.mark() < mark_in(1)
    assert store.loss.latest is None


@pytest.mark.parametrize("detected_hours", [-1, 1])
async def test_restore_marker_is_reported_while_marks_are_ahead(harness, store, detected_hours):
    harness.execute("ZADD", "fog:loss:marks", ahead := mark_in(2), "earlier")
    harness.execute("ZADD", "fog:loss:events", ahead, f"0 1 {mark_in(detected_hours)}")
    flow_id, earlier = await new_flow(store), store.loss.latest
    await store.loss.mark()
    harness.execute("SET", "fog:loss:restored", int(time.time()))
    assert await store.loss.check() != earlier
    assert await store.loss.erased(flow_id) is None


async def test_short_lived_clients_do_not_displace_a_long_gap(harness, store):
    harness.execute("ZADD", "fog:loss:marks", first := mark_in(-2), "earlier")
    harness.execute("ZADD", "fog:loss:gaps", first, 0)
    mark = await store.loss.mark()
    short_gaps = [each for start in range(mark, mark + MAX_GAPS) for each in (start + 1, start)]
    harness.execute("ZADD", "fog:loss:gaps", *short_gaps)
    harness.execute("ZADD", "fog:loss:marks", mark + MAX_GAPS, "short-lived")
    await LossDetector(store.transport).mark()
    assert await store.loss.erased(marked_flow_id("a-1", mark_in(-1))) == "lost"
    assert await store.transport.command("count the gaps", "ZCARD", "fog:loss:gaps") <= MAX_GAPS


async def test_survivor_is_not_lost_after_it_expires(harness, store):
    flow_id = await new_flow(store)
    await harness.wipe()
    await store.loss.keep_survivor(flow_id)
    assert await store.loss.erased(flow_id) is None


async def test_flow_from_migrated_store_is_not_lost(harness, store, other):
    flow_id = await new_flow(store)
    await harness.wipe()
    await other.loss.adopt_flows()
    assert await other.loss.erased(flow_id) is None


async def test_loss_is_detected_on_full_store():
    harness = MemoryHarness()
    store = harness.client()
    await store.loss.mark()
    await harness.wipe()
    harness.store.full = True
    assert await store.loss.check() is not None


@pytest.mark.parametrize("damage", [("SET", "fog:result:a-1", "1"), ("HSET", "fog:result:a-1", "a", "b")])
@pytest.mark.parametrize("method", ["record", "cancel"])
async def test_corrupt_result_is_replaced(harness, store, damage, method):
    harness.execute(*damage)
    result = TaskResult(task_id="a-1", name="", state="cancelled", finished=store.clock.now())
    await getattr(store, method)(result)
    assert await store.result("a-1") == result
