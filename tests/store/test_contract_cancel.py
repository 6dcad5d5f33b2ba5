"""The contract of every store: cancellations and idempotency keys."""

import anyio
import pytest

from fogactors.store import Claim, Store, done_channel
from tests.store.test_contract import result, take
from tests.support.notifications import ready

pytestmark = pytest.mark.asyncio


def cancellation(task_id: str = "me-1", **fields):
    return result(task_id, **{"state": "cancelled"} | fields)


# -- cancellations


async def test_cancel_stores_cancelled_result_and_notifies_submitter(store, other):
    async with other.listen(done_channel("me-1")) as notices:
        assert await store.cancel(cancellation()) == cancellation()
        assert await take(notices, 1) == [ready("me-1")]
    assert await other.result("me-1") == cancellation()
    assert await other.cancelled() == {"me-1": 0}
    assert await other.record(result()) == "duplicate"  # The task finished before it could be stopped.


async def test_repeated_cancel_notifies_only_once(store, other):
    async with other.listen(done_channel("me-1")) as notices:
        for _ in range(3):
            assert await store.cancel(cancellation()) == cancellation()
        await store.notify(done_channel("me-1"), "next")
        assert await take(notices, 2) == [ready("me-1"), "next"]
    assert await store.cancelled() == {"me-1": 0}


@pytest.mark.parametrize("state", ["succeeded", "failed", "expired", "worker_lost"])
async def test_cancelling_a_finished_task_changes_nothing(store, other, state):
    await store.record(result(state=state))
    assert await other.cancel(cancellation()) == result(state=state)
    assert await other.result("me-1") == result(state=state)
    assert await other.cancelled() == {}


async def test_later_cancellations_do_not_overwrite_the_first(store, other):
    await store.cancel(cancellation(worker="first"))
    assert (await other.cancel(cancellation(worker="second"))).worker == "first"


async def test_cancel_preserves_cancellation_recorded_by_worker(store):
    """The broker may deliver the task again after its result has expired."""
    await store.record(cancellation(worker="w1"))
    assert (await store.cancel(cancellation(worker="me"))).worker == "w1"
    assert await store.cancelled() == {"me-1": 0}


async def test_replay_can_be_cancelled_after_first_run_failed(store):
    await store.record(result(state="failed", generation=0))
    assert await store.cancel(cancellation(generation=1)) == cancellation(generation=1)
    assert await store.result("me-1") == cancellation(generation=1)
    assert await store.cancelled() == {"me-1": 1}


@pytest.mark.parametrize("state", ["succeeded", "cancelled"])
async def test_older_generation_cannot_be_cancelled_after_replay(store, state):
    replay = result(generation=1, state=state)
    await store.record(replay)
    assert await store.cancel(cancellation(generation=0)) == replay
    assert await store.cancelled() == {}


async def test_cancellation_list_contains_newest_generation_of_each_task(store, other, harness):
    for generation in (0, 1, 10):
        await store.cancel(cancellation(generation=generation), ttl_s=1)
    await harness.advance(1.1)  # The results expire. An old worker then cancels an earlier generation.
    await other.cancel(cancellation(generation=2))
    await other.cancel(cancellation("you:2-7"))
    assert await store.cancelled() == {"me-1": 10, "you:2-7": 0}


async def test_cancellation_outlives_its_result(store, harness):
    await store.cancel(cancellation("me-1"), ttl_s=1, keep_s=60)
    await store.cancel(cancellation("me-2"), ttl_s=60, keep_s=1)
    await harness.advance(1.1)
    assert await store.result("me-1") is None
    assert await store.cancelled() == {"me-1": 0}
    await store.cancel(cancellation("me-3"))
    assert await store.cancelled() == {"me-1": 0, "me-3": 0}


@pytest.mark.system
async def test_cancellation_list_can_span_multiple_batches(store):
    async def cancel(numbers: range) -> None:
        for n in numbers:
            await store.cancel(cancellation(f"me-{n}"))

    async with anyio.create_task_group() as group:
        for start in range(10):
            group.start_soon(cancel, range(start, 2500, 10))
    assert await store.cancelled() == {f"me-{n}": 0 for n in range(2500)}


# -- idempotency keys


async def test_key_belongs_to_the_first_task_that_claims_it(store, other):
    assert await store.claim("k", "me-1", ttl_s=60) == Claim("me-1", confirmed=False)
    assert await other.claim("k", "you-1", ttl_s=60) == Claim("me-1", confirmed=False)
    assert await store.claim("k", "me-1", ttl_s=60) == Claim("me-1", confirmed=False)
    assert await other.claim("another", "you-1", ttl_s=60) == Claim("you-1", confirmed=False)


async def test_confirmed_claim_is_visible_to_all_clients(store, other):
    await store.claim("k", "me-1", ttl_s=60)
    for _ in range(2):
        await store.confirm("k", "me-1", ttl_s=60)
    for client in (store, other):
        assert await client.claim("k", "you-1", ttl_s=60) == Claim("me-1", confirmed=True)


async def test_another_task_cannot_confirm_a_claim(store, other):
    await store.claim("k", "me-1", ttl_s=60)
    await other.confirm("k", "you-1", ttl_s=60)
    assert await store.claim("k", "me-1", ttl_s=60) == Claim("me-1", confirmed=False)


async def test_repeated_claim_does_not_extend_its_expiry_time(store, other, harness):
    await store.claim("k", "me-1", ttl_s=1)
    await other.claim("k", "you-1", ttl_s=60)
    await harness.advance(1.1)
    assert await other.claim("k", "you-1", ttl_s=60) == Claim("you-1", confirmed=False)


async def test_confirmation_resets_expiry_time(store, other, harness):
    await store.claim("k", "me-1", ttl_s=1)
    await store.confirm("k", "me-1", ttl_s=60)
    await harness.advance(1.1)
    assert await other.claim("k", "you-1", ttl_s=60) == Claim("me-1", confirmed=True)


async def test_confirming_an_expired_claim_restores_it_if_key_is_still_free(store, other, harness):
    for key in ("free", "taken"):
        await store.claim(key, "me-1", ttl_s=1)
    await harness.advance(1.1)
    await other.claim("taken", "you-1", ttl_s=60)
    for key in ("free", "taken"):
        await store.confirm(key, "me-1", ttl_s=60)
    assert await other.claim("free", "you-2", ttl_s=60) == Claim("me-1", confirmed=True)
    assert await other.claim("taken", "you-2", ttl_s=60) == Claim("you-1", confirmed=False)


async def test_concurrent_claims_of_one_key_agree_on_one_holder(store, other):
    claims: list[Claim] = []

    async def claim(client: Store, task_id: str) -> None:
        claims.append(await client.claim("k", task_id, ttl_s=60))

    async with anyio.create_task_group() as group:
        for n in range(10):
            group.start_soon(claim, (store, other)[n % 2], f"me-{n}")
    assert len(claims) == 10
    assert len({each.task_id for each in claims}) == 1
