"""The compact records in which idempotency keys are stored once there are many keys."""

import pytest

from fogactors.embedded.store.registry import local_store
from fogactors.store import Claim, Store
from fogactors.store.idempotency import COMPACT_TTL_S, SHARDS, SWEEP_SHARDS
from tests.store.test_budget import DAY, Small, fill, keyspace, store

__all__ = ["keyspace", "store"]  # fixtures

pytestmark = pytest.mark.asyncio

TASK_ID = "0a1b2c3d-0000-8000-8000-0123456789ab"


async def claim_many_keys(store: Store, ttl_s: float = DAY) -> None:
    await store.claim_many([(f"earlier-{number}", TASK_ID, ttl_s) for number in range(500)])


async def sweep_all(store: Store) -> None:
    for first in range(0, SHARDS, SWEEP_SHARDS):
        await store.sweep_keys(first)


async def test_few_keys_keep_the_format_of_earlier_versions(store, keyspace):
    await store.claim("order", "a-1", ttl_s=DAY)
    assert keyspace.execute("GET", "fog:once:order") == b"p:a-1"


async def test_compact_key_prevents_duplicates_until_it_expires(store, keyspace):
    await claim_many_keys(store)
    await store.claim("order", "a-1", ttl_s=DAY)
    await store.confirm("order", "a-1", ttl_s=DAY)
    assert keyspace.keys("fog:once:order") == []
    keyspace.now += DAY - 1
    assert await store.claim("order", "b-1", ttl_s=DAY) == Claim("a-1", confirmed=True)
    keyspace.now += 3
    assert await store.claim("order", "b-1", ttl_s=DAY) == Claim("b-1", confirmed=False)


async def test_compact_key_is_found_after_the_other_keys_have_expired(store, keyspace):
    await claim_many_keys(store, ttl_s=60)
    await store.claim("order", "a-1", ttl_s=DAY)
    keyspace.now += 120
    assert (await store.claim("order", "b-1", ttl_s=60)).task_id == "a-1"


async def test_only_the_holder_confirms_a_compact_key(store):
    await claim_many_keys(store)
    await store.claim("order", "a-1", ttl_s=DAY)
    await store.confirm("order", "b-1", ttl_s=DAY)
    assert await store.claim("order", "c-1", ttl_s=DAY) == Claim("a-1", confirmed=False)


async def test_sweep_removes_only_the_expired_records(store, keyspace):
    await claim_many_keys(store)
    await store.claim_many([("short", "a-1", COMPACT_TTL_S), ("long", "a-2", DAY)])
    keyspace.now += COMPACT_TTL_S + 2
    assert len(keyspace.keys("fog:keys:*")) == 2
    await sweep_all(store)
    assert len(keyspace.keys("fog:keys:*")) == 1
    assert (await store.claim("long", "b-1", ttl_s=DAY)).task_id == "a-2"


@pytest.mark.parametrize(("key", "ttl_s"), [("order", COMPACT_TTL_S - 1), ("@event:mail:1", DAY)])
async def test_short_lived_keys_and_events_are_never_compact(store, keyspace, key, ttl_s):
    await claim_many_keys(store)
    await store.claim(key, "a-1", ttl_s=ttl_s)
    assert keyspace.keys("fog:keys:*") == []


@pytest.mark.slow
@pytest.mark.expensive
async def test_twice_as_many_compact_keys_fit():
    async def capacity(ttl_s: float) -> int:
        keyspace = Small()
        keyspace.max_memory = 32 << 20
        store = local_store(keyspace)

        async def add(batch: int) -> None:
            await store.claim_many([(f"shop app.charge {batch:032}-{n}", TASK_ID, ttl_s) for n in range(100)])

        return await fill(add)

    assert await capacity(DAY) >= 2 * await capacity(60)
