"""The switches of the store in memory, its clock, and the size of its state."""

from datetime import UTC, datetime

import anyio
import pytest
from msgspec import structs

from fogactors.errors import StoreUnavailable
from fogactors.messages import DeadLetterUpdate, Heartbeat, TaskResult
from fogactors.store import Claim, Keyspace, Lease, MemoryStore, ParkedLetter, done_channel
from fogactors.store.memory import NOTICES_BUFFERED
from tests.store.beats import write_beat

pytestmark = pytest.mark.asyncio

AT = datetime(2026, 3, 1, tzinfo=UTC)
BEAT = Heartbeat(node="n1", role="executor", at=AT)
RESULT = TaskResult(task_id="me-1", name="t", state="succeeded", finished=AT)
CANCELLED = TaskResult(task_id="me-2", name="t", state="cancelled", finished=AT)
LETTER = ParkedLetter(id="a", offset=0, reason="failed", first=AT, last=AT)
FATE = DeadLetterUpdate(id="a", state="replayed", at=AT)
LEASE = Lease("master", "n1", 1, 30.0)

STORING = {
    "check_writable": lambda c: c.check_writable(),
    "record": lambda c: c.record(RESULT),
    "acquire": lambda c: c.acquire("other", "n1", 30),
    "join": lambda c: c.join("g", "a"),
    "cancel": lambda c: c.cancel(CANCELLED),
    "claim": lambda c: c.claim("k", "me-1", ttl_s=60),
    "confirm": lambda c: c.confirm("k", "me-1", ttl_s=60),
    "apply": lambda c: c.letters.apply(None, [LETTER], 0),
    "mark": lambda c: c.letters.mark(FATE),
}
THE_REST = {
    "result": lambda c: c.result("me-1"),
    "notify": lambda c: c.notify("c", "p"),
    "renew": lambda c: c.renew(LEASE),
    "release": lambda c: c.release(LEASE),
    "holder": lambda c: c.holder("master"),
    "leave": lambda c: c.leave("g", "a"),
    "members": lambda c: c.members("g"),
    "beats": lambda c: c.beats(),
    "expire_members": lambda c: c.expire_members(LEASE, 0),
    "cancelled": lambda c: c.cancelled(),
    "position": lambda c: c.letters.position(),
    "get": lambda c: c.letters.get("a"),
    "scan": lambda c: anext(c.letters.scan(), None),
    "sweep": lambda c: c.letters.sweep(AT),
}


async def listen_once(store):
    async with store.listen("c"):
        pass


@pytest.fixture
def keyspace() -> Keyspace:
    return Keyspace()


@pytest.fixture
def store(keyspace) -> MemoryStore:
    return MemoryStore(keyspace)


@pytest.mark.parametrize(
    "call", [*STORING.values(), *THE_REST.values(), listen_once, MemoryStore.open], ids=lambda call: None
)
async def test_every_method_raises_while_the_store_is_away(keyspace, store, call):
    assert await store.acquire("master", "n1", 30.0) == LEASE
    keyspace.away = True
    with pytest.raises(StoreUnavailable, match="cannot be reached"):
        await call(store)
    with pytest.raises(StoreUnavailable):
        store.beat_writer().write(BEAT, 90)
    keyspace.away = False
    await call(store)


async def test_listener_outlives_an_outage(keyspace, store):
    async with store.listen("c") as notices:
        keyspace.away = True
        with pytest.raises(StoreUnavailable):
            await store.notify("c", "lost")
        keyspace.away = False
        await store.notify("c", "heard")
        with anyio.fail_after(5):
            assert await anext(notices) == "heard"


@pytest.mark.parametrize("name", STORING)
async def test_a_full_store_refuses_writes_that_need_memory(keyspace, store, name):
    keyspace.full = True
    with pytest.raises(StoreUnavailable, match="full"):
        await STORING[name](store)
    with pytest.raises(StoreUnavailable, match="full"):
        store.beat_writer().write(BEAT, 90)
    assert await store.result("me-1") is None
    assert await store.members("g") == frozenset()
    assert await store.beats() == []
    assert await store.holder("other") is None
    assert await store.cancelled() == {}
    assert await store.letters.position() is None


@pytest.mark.parametrize("name", THE_REST)
async def test_a_full_store_serves_all_other_methods(keyspace, store, name):
    assert await store.acquire("master", "n1", 30.0) == LEASE
    keyspace.full = True
    await THE_REST[name](store)


async def test_dropped_notices_lose_the_notice_not_the_result(keyspace, store):
    async with store.listen(done_channel("me-1")) as notices:
        keyspace.drop_notices = True
        assert await store.record(RESULT) == "recorded"
        keyspace.drop_notices = False
        await store.notify(done_channel("me-1"), "next")
        with anyio.fail_after(5):
            assert await anext(notices) == "next"
    assert await store.result("me-1") == RESULT
    assert keyspace.notices_lost == 1


async def test_notices_of_a_listener_that_does_not_read_are_dropped(keyspace, store):
    async with store.listen("c") as notices:
        for n in range(NOTICES_BUFFERED + 3):
            keyspace.publish("c", str(n))
        with anyio.fail_after(5):
            assert [await anext(notices) for _ in range(2)] == ["0", "1"]
    assert keyspace.notices_lost == 3


async def test_expire_now(keyspace, store):
    await store.record(RESULT)
    write_beat(store, BEAT, 90)
    first = await store.acquire("master", "n1", 30)
    await store.acquire("other", "n1", 30)

    keyspace.expire_now("leases", "master")
    assert (await store.holder("master"), await store.holder("other")) == (None, "n1")
    assert (await store.acquire("master", "n2", 30)).token > first.token
    assert await store.beats() == [BEAT]
    assert await store.result("me-1") == RESULT

    keyspace.expire_now("leases")
    keyspace.expire_now("beats", "n1/executor")
    keyspace.expire_now("results", "me-1")
    assert await store.holder("other") is None
    assert await store.beats() == []
    assert await store.result("me-1") is None


async def test_expire_now_for_keys_and_cancellations(keyspace, store):
    await store.claim("k", "me-1", ttl_s=60)
    await store.cancel(CANCELLED)
    await store.cancel(structs.replace(CANCELLED, generation=1))
    await store.letters.apply(None, [LETTER], 0)
    kinds = ("results", "claims", "cancelled", "letters")
    assert [keyspace.sizes()[kind] for kind in kinds] == [1, 1, 2, 1]
    keyspace.expire_now("claims", "k")
    keyspace.expire_now("cancelled", "1:me-2")
    assert await store.claim("k", "me-9", ttl_s=60) == Claim("me-9", confirmed=False)
    assert await store.cancelled() == {"me-2": 0}


async def test_expired_results_leave_the_memory():
    now = 0.0
    keyspace = Keyspace(lambda: now)
    store = MemoryStore(keyspace)
    for n in range(1000):
        await store.record(TaskResult(task_id=f"me-{n}", name="t", state="succeeded", finished=AT), ttl_s=10)
        now += 1
    assert keyspace.sizes()["results"] == 10


async def test_every_call_lets_other_tasks_run(store):
    """A loop that polls the store must not block the task that it waits for."""
    seen: list[object] = []

    async def poll() -> None:
        for _ in range(100):
            seen.append(await store.result("me-1"))

    async with anyio.create_task_group() as group:
        group.start_soon(poll)
        group.start_soon(store.record, RESULT)
    assert seen[0] is None
    assert seen[-1] == RESULT
