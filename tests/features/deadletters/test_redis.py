"""The dead-letter index on Redis: retries after lost replies, and foreign or unreadable values under its keys."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest
import pytest_asyncio

from fogactors.features.deadletters.store import KEYS, DeadLetterEntry, DeadLetterIndex
from fogactors.store import Claim, Store, done_channel
from fogactors.wire.messages import DeadLetterUpdate, TaskResult
from tests.services import RedisServer
from tests.store.far import client, far, lose_the_answer
from tests.support.notifications import ready

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

AT = datetime(2026, 1, 1, tzinfo=UTC)
LETTERS = [DeadLetterEntry(id=each, offset=n, reason="failed", first=AT, last=AT) for n, each in enumerate("abc")]
FATE = DeadLetterUpdate(id="b", state="purged", at=AT)
CANCELLED = TaskResult(task_id="me-1", name="t", state="cancelled", finished=AT)


@pytest_asyncio.fixture
async def store(server: RedisServer) -> AsyncIterator[Store]:
    async with client(server.url) as store:
        await store.transport._client.flushdb()
        yield store


async def ids(store: Store) -> list[str]:
    return [letter.id async for found in DeadLetterIndex(store).scan(2) for letter in found]


@pytest.mark.usefixtures("store")
async def test_script_retried_after_lost_reply_returns_same_result(server: RedisServer):
    async with far(server) as (store, proxy), client(server.url) as other:
        async with other.listen(done_channel("me-1")) as notices:
            assert await lose_the_answer(proxy, store.cancel(CANCELLED)) == CANCELLED
            await store.notify(done_channel("me-1"), "next")
            assert [await anext(notices), await anext(notices)] == [ready("me-1"), "next"]
        assert await lose_the_answer(proxy, store.claim("k", "me-1", ttl_s=60)) == Claim("me-1", confirmed=False)
        await lose_the_answer(proxy, store.confirm("k", "me-1", ttl_s=60))
        assert await other.claim("k", "you-1", ttl_s=60) == Claim("me-1", confirmed=True)
        assert await lose_the_answer(proxy, DeadLetterIndex(store).apply(None, LETTERS, 2)) == 2
        await lose_the_answer(proxy, DeadLetterIndex(store).mark(FATE))
        assert await ids(store) == ["a", "c"]


async def test_flushed_scripts_are_reloaded(store: Store):
    assert await DeadLetterIndex(store).apply(None, LETTERS[:1], 0) == 0
    await store.transport._client.script_flush()
    assert await DeadLetterIndex(store).apply(0, LETTERS[1:], 2) == 2
    await store.transport._client.script_flush()
    assert len(await ids(store)) == 3
    await store.transport._client.script_flush()
    assert await store.cancel(CANCELLED) == CANCELLED


@pytest.mark.parametrize("key", KEYS)
async def test_index_with_wrong_key_type_is_deleted_and_rebuilt(store: Store, key: str):
    await DeadLetterIndex(store).apply(None, LETTERS, 2)
    await store.transport._client.delete(key)
    await store.transport._client.lpush(key, "not ours")
    assert await DeadLetterIndex(store).apply(2, [], 3) is None
    assert (await ids(store), await DeadLetterIndex(store).get("a")) == ([], None)
    assert await DeadLetterIndex(store).apply(None, LETTERS, 2) == 2
    assert await ids(store) == ["a", "b", "c"]


@pytest.mark.parametrize("read", ["position", "get", "ids", "sweep", "mark"])
async def test_every_method_detects_wrong_key_type(store: Store, read: str):
    for key in KEYS:
        await store.transport._client.lpush(key, "not ours")
    calls = {
        "position": DeadLetterIndex(store).position,
        "get": lambda: DeadLetterIndex(store).get("a"),
        "ids": lambda: ids(store),
        "sweep": lambda: DeadLetterIndex(store).sweep(AT),
        "mark": lambda: DeadLetterIndex(store).mark(FATE),
    }
    assert not await calls[read]()
    assert await DeadLetterIndex(store).apply(None, LETTERS, 2) == 2


@pytest.mark.parametrize("junk", [b"", b"\xff\x00", b"7", b"null", b"{}", b'{"id":"b"', b'[{"id":"b"}]'])
async def test_unreadable_dead_letters_are_skipped_and_replaced(store: Store, junk: bytes):
    await DeadLetterIndex(store).apply(None, LETTERS, 2)
    await store.transport._client.hset(KEYS[0], "b", junk)
    await store.transport._client.hset(KEYS[2], "a", junk)
    await store.transport._client.zadd(KEYS[1], {b"\xff nobody": 1.5})
    assert await ids(store) == ["a", "c"]
    assert await DeadLetterIndex(store).get("b") is None
    assert await DeadLetterIndex(store).get("a") == LETTERS[0]
    assert (
        await DeadLetterIndex(store).apply(2, [LETTERS[1], DeadLetterUpdate(id="a", state="replayed", at=AT)], 4) == 4
    )
    assert await DeadLetterIndex(store).get("b") == LETTERS[1]
    assert (await DeadLetterIndex(store).get("a")).state == "replayed"


@pytest.mark.parametrize("junk", ["", "x", "-1", "nan", "1e3"])
async def test_invalid_index_position_is_treated_as_missing(store: Store, junk: str):
    await DeadLetterIndex(store).apply(None, LETTERS, 2)
    await store.transport._client.set(KEYS[4], junk)
    assert await DeadLetterIndex(store).position() is None
    assert await DeadLetterIndex(store).apply(2, [], 3) is None
    assert await DeadLetterIndex(store).apply(None, [*LETTERS, FATE], 3) == 3
    assert await ids(store) == ["a", "c"]


async def test_unrecognized_cancellation_and_claim_values_are_ignored(store: Store):
    await store.transport._client.lpush("fog:cancelled", "not ours")
    assert await store.cancelled() == {}
    assert await store.cancel(CANCELLED) == CANCELLED
    await store.transport._client.zadd(
        "fog:cancelled", dict.fromkeys([b"\xff", b":", b"x:me-2", b"3:", b"-1:me-3"], 9e15)
    )
    assert await store.cancelled() == {"me-1": 0}

    await store.transport._client.lpush("fog:once:a", "not ours")
    await store.transport._client.set("fog:once:b", "not ours")
    for key in "ab":
        assert await store.claim(key, "me-1", ttl_s=60) == Claim("me-1", confirmed=False)


async def test_expired_cancellations_are_deleted(store: Store):
    await store.transport._client.zadd("fog:cancelled", {f"0:old-{n}": 1.0 for n in range(250)})
    for _ in range(3):
        await store.cancel(CANCELLED)
    assert await store.transport._client.zrange("fog:cancelled", 0, -1) == [b"0:me-1"]


async def test_dead_letters_can_be_purged_while_store_is_full(store: Store):
    await DeadLetterIndex(store).apply(None, LETTERS, 2)
    await store.transport._client.config_set("maxmemory", "1kb")
    try:
        await DeadLetterIndex(store).mark(FATE)
    finally:
        await store.transport._client.config_set("maxmemory", "0")
    assert await ids(store) == ["a", "c"]
    assert await DeadLetterIndex(store).sweep(datetime.now(UTC)) == 2
