"""The contract of every store: tasks whose results have expired."""

import pytest

from fogactors.store.results import DJANGO_STATE, result_key
from tests.store.test_contract import result
from tests.store.test_contract_cancel import cancellation

pytestmark = pytest.mark.asyncio

IDS = [
    *(f"me-{number:x}" for number in range(300)),
    *(f"me-1.flow.{number}" for number in range(1, 12)),
    *("me-01", "me.1", "me", "me-", "you-1", "me-1.flow", "shop/report/20270328T010000Z", "é", "7"),
]


@pytest.mark.parametrize("first", range(3))
async def test_only_finished_tasks_are_reported_as_expired(store, harness, first):
    finished = IDS[first::3]
    await store.record(result(finished[0], state="failed"))
    for batch in (finished[1::2], finished[2::2], finished[1::4]):
        await store.record_new([result(each) for each in batch])
    assert await store.expired(IDS) == []
    harness.execute("DEL", *map(result_key, finished))
    assert await store.expired(IDS) == finished


async def test_expired_task_cannot_be_cancelled(store, harness):
    await store.record(result())
    harness.execute("DEL", result_key("me-1"))
    assert await store.cancel(cancellation()) is None
    assert (await store.result("me-1"), await store.cancelled()) == (None, {})


async def test_cancelled_task_is_finished_only_once_a_worker_has_discarded_it(store, harness):
    for task_id in ("me-1", "me-2"):
        await store.cancel(cancellation(task_id))
    await store.record(cancellation("me-2", worker="w1"))
    harness.execute("DEL", result_key("me-1"), result_key("me-2"))
    assert await store.expired(["me-1", "me-2"]) == ["me-2"]
    assert await store.cancel(cancellation("me-1")) == cancellation("me-1")


@pytest.mark.parametrize("operation", ["record", "cancel"])
async def test_django_state_expires_with_the_result(store, harness, operation):
    await store.record(result(f"me-1{DJANGO_STATE}"), ttl_s=3600, is_provisional=True)
    await getattr(store, operation)(cancellation(), ttl_s=0.05)
    await harness.advance(0.1)
    assert await store.result(f"me-1{DJANGO_STATE}") is None


async def test_corrupt_record_of_finished_tasks_is_replaced(store, harness):
    harness.execute("SET", "fog:finished:0", "corrupt")
    assert await store.expired(["me-1"]) == []
    await store.record(result())
    harness.execute("DEL", result_key("me-1"))
    assert await store.expired(["me-1"]) == ["me-1"]
