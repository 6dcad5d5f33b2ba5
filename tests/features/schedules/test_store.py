"""The contract of `ScheduleStore`, for all implementations."""

from datetime import UTC, datetime, timedelta

import anyio
import pytest
from msgspec import Raw
from msgspec.structs import replace

from fogactors.features.schedules.store import (
    Definition,
    Schedule,
    ScheduledTask,
    ScheduleStore,
    Timing,
    schedule_channel,
)

pytestmark = pytest.mark.asyncio

AT = datetime(2027, 1, 1, 0, 0, 0, 123_456, tzinfo=UTC)
ID = "shop/report"


def stored(schedule_id: str, revision: str, wake_s: float = 0) -> Schedule:
    definition = Definition(timing=Timing(every_s=5), task=ScheduledTask(name="report", args=Raw(b'{"a":[1,null]}')))
    wake = AT + timedelta(seconds=wake_s)
    return Schedule(id=schedule_id, revision=revision, definition=definition, next_due=AT, wake=wake, outbox=(AT,))


async def test_schedule_is_listed_as_failing_until_it_is_fixed_paused_or_removed(store):
    for fixed in (stored(ID, "b"), replace(stored(ID, "b"), error="no", is_paused=True), None):
        await ScheduleStore(store).swap(ID, "", replace(stored(ID, "a"), error="no"))
        assert await ScheduleStore(store).failing(10) == [ID]
        await ScheduleStore(store).swap(ID, "a", fixed)
        assert await ScheduleStore(store).failing(10) == []
        await ScheduleStore(store).swap(ID, "b", None)


async def test_only_the_first_write_based_on_a_given_revision_succeeds(store, other):
    assert await ScheduleStore(store).swap(ID, "", stored(ID, "a"))
    assert not await ScheduleStore(other).swap(ID, "", stored(ID, "b"))
    assert await ScheduleStore(other).swap(ID, "a", stored(ID, "c"))
    assert not await ScheduleStore(store).swap(ID, "a", stored(ID, "d"))
    assert not await ScheduleStore(store).swap(ID, "a", None)
    assert await ScheduleStore(store).get(ID) == stored(ID, "c")


async def test_retrying_a_successful_compare_and_swap_succeeds_again(store):
    for revision, new in (("", stored(ID, "a")), ("a", stored(ID, "b")), ("b", None)):
        assert await ScheduleStore(store).swap(ID, revision, new)
        assert await ScheduleStore(store).swap(ID, revision, new)


async def test_deleted_schedule_is_not_restored_by_late_writer(store):
    await ScheduleStore(store).swap(ID, "", stored(ID, "a"))
    await ScheduleStore(store).swap(ID, "a", None)
    assert not await ScheduleStore(store).swap(ID, "a", stored(ID, "b"))
    assert await ScheduleStore(store).get(ID) is None
    assert await ScheduleStore(store).ids("", 10) == []
    assert await ScheduleStore(store).upcoming("shop", AT.timestamp(), 10) == []


async def test_upcoming_schedules_are_listed_per_service_in_wake_time_order(store):
    for each, wake_s in (("shop/a", 2), ("shop/b", 0), ("shop/c", 3), ("shop-2/a", 0)):
        await ScheduleStore(store).swap(each, "", stored(each, "a", wake_s))
    at = AT.timestamp()
    assert await ScheduleStore(store).upcoming("shop", at + 2, 10) == [(at, "shop/b"), (at + 2, "shop/a")]
    assert await ScheduleStore(store).upcoming("shop", at + 2, 1) == [(at, "shop/b")]


async def test_schedule_ids_are_paginated(store):
    for each in ("b/a", "a/b", "a/a"):
        await ScheduleStore(store).swap(each, "", stored(each, "a"))
    assert await ScheduleStore(store).ids("", 2) == ["a/a", "a/b"]
    assert await ScheduleStore(store).ids("a/b", 2) == ["b/a"]


async def test_swap_can_notify_workers(store, other):
    async with other.listen(schedule_channel("shop")) as notifications:
        await ScheduleStore(store).swap(ID, "", stored(ID, "a"), notify=True)
        with anyio.fail_after(30):
            await anext(notifications)


async def test_workers_claim_different_due_schedules(store, other):
    ids = [f"shop/{name}" for name in "abc"]
    for schedule_id in ids:
        await ScheduleStore(store).swap(schedule_id, "", stored(schedule_id, "a"))
    assert await ScheduleStore(store).claim("shop", ids, AT.timestamp(), 2) == (ids[:2], ids[2:])
    assert await ScheduleStore(other).claim("shop", ids, AT.timestamp(), 2) == (ids[2:], [])


async def test_any_worker_may_process_schedule_after_claim_expires(store):
    await ScheduleStore(store).swap(ID, "", stored(ID, "a"))
    for after_s in (0, 1, 1):
        assert await ScheduleStore(store).claim("shop", [ID], AT.timestamp() + after_s, 1) == ([ID], [])


async def test_schedule_that_is_no_longer_due_is_not_claimed(store):
    await ScheduleStore(store).swap(ID, "", stored(ID, "a", wake_s=5))
    assert await ScheduleStore(store).claim("shop", [ID], AT.timestamp(), 1) == ([], [])
