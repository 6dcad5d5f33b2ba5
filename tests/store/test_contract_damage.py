"""The contract of every store: corrupt entries are set aside and reported."""

from datetime import UTC, datetime

import pytest

from fogactors.errors import StoreError
from fogactors.features.actors.store import MAYBE_LOST, ActorStore, Batch, HostStep, TurnReport
from fogactors.features.steps.store import StepStore
from fogactors.store.damage import Damage, DamageReport
from tests.features.limits.holder import Holder, entry
from tests.store.test_contract import result
from tests.support.errors import Mentions

pytestmark = pytest.mark.asyncio

REPORT = DamageReport("fogactors.db", datetime(2030, 1, 1, tzinfo=UTC), "3 messages were lost")


async def send(store, *command):
    return await store.transport.command("corrupt the store", *command)


async def tell(store, *addresses):
    await ActorStore(store).post(Batch(" ".join(addresses), 1, 0, [(each, "{}", "") for each in addresses]))


async def claim(store, worker="w"):
    """Return the record of each actor that a new worker claims."""
    stepped = await ActorStore(store).step(HostStep("s", worker, 0, 1, [], ["s/A", "s/B"], 10, 1))
    return [(each.address.decode(), each.record.decode()) for each in stepped.claims]


async def reports(store):
    return {each.subject: each.detail for each in (await store.damage.read()).reports}


async def test_damage_is_reported_until_it_is_acknowledged(store, other):
    await store.damage.report(REPORT, ["s/A"])
    assert await other.damage.read() == Damage((REPORT,), ("s/A",))
    await other.damage.acknowledge()
    assert not await store.damage.read()


@pytest.mark.parametrize(("classes", "other_class"), [(["s/A"], ""), (["*"], MAYBE_LOST)])
async def test_actor_without_a_state_is_flagged_if_its_class_is_damaged(store, classes, other_class):
    await send(store, "HSET", "fog:actor:state:s/A", "kept", "[1,{}]")
    await store.damage.report(REPORT, classes)
    await tell(store, "s/A/kept", "s/A/missing", "s/B/new")
    assert dict(await claim(store)) == {"s/A/kept": "[1,{}]", "s/A/missing": MAYBE_LOST, "s/B/new": other_class}


async def test_states_of_the_wrong_type_are_reported_as_lost(store):
    await send(store, "SET", "fog:actor:state:s/A", "x")
    await tell(store, "s/A/a")
    assert (await claim(store), (await store.damage.read()).classes) == ([("s/A/a", MAYBE_LOST)], ("s/A",))


async def test_address_in_the_list_of_another_class_keeps_its_state(store):
    await send(store, "HSET", "fog:actor:state:s/A", "a", "[1,{}]")
    await send(store, "RPUSH", "fog:actor:box:s/A/a", "{}")
    await send(store, "RPUSH", "fog:actor:ready:s/B", "s/A/a")
    assert await claim(store, "v") + await claim(store, "w") == [("s/A/a", "[1,{}]")]
    assert await reports(store) == {"fog:actor:ready:s/B": Mentions("s/A/a")}


@pytest.mark.parametrize("entry", [b"x", b"s/A/\xff", b"s/A/\xed\xa0\x80", b"s/A/a\x1b[2J"])
async def test_malformed_address_is_set_aside(store, entry):
    await send(store, "RPUSH", "fog:actor:ready:s/A", entry)
    await tell(store, "s/A/é€😀")
    assert await claim(store) == [("s/A/é€😀", "")]
    assert (await reports(store))["fog:actor:ready:s/A"].isprintable()


async def test_duplicate_ready_entry_does_not_give_an_actor_two_owners(store):
    await tell(store, "s/A/a")
    await send(store, "RPUSH", "fog:actor:ready:s/A", "s/A/a")
    assert await claim(store, "v") == [("s/A/a", "")]
    await send(store, "RPUSH", "fog:actor:ready:s/A", "s/A/a")
    assert await claim(store, "w") == []
    await ActorStore(store).step(HostStep("s", "v", 1, 2, [TurnReport("s/A/a", is_released=True)], [], 0, 0))
    assert await claim(store, "w") == [("s/A/a", "")]


async def test_batches_in_a_huge_gap_are_delivered_once(store):
    async def post(number, after):
        await ActorStore(store).post_queued("s", Batch("x", number, after, [("s/A/a", str(number), "")]))

    await post(2**50, 2**50 - 1)
    await send(store, "ZADD", "fog:actor:wakeups:s", 0, "sender x")
    assert (await ActorStore(store).step(HostStep("s", "w", 0, 1, [], [], 0, 0))).gaps == 1
    for number in (5, 5, 4, 2**40, 4):
        await post(number, number - 1)
    assert await send(store, "LRANGE", "fog:actor:box:s/A/a", 0, -1) == [b"%d" % n for n in (2**50, 5, 4, 2**40)]


async def test_long_run_of_early_batches_is_appended_over_several_steps(store):
    for number in [*range(2, 251), 1]:
        await ActorStore(store).post_queued("s", Batch("x", number, number - 1, [("s/A/a", str(number), "")]))
    assert await send(store, "LLEN", "fog:actor:box:s/A/a") < 250
    for _ in range(2):
        assert (await ActorStore(store).step(HostStep("s", "w", 0, 1, [], [], 0, 0))).gaps == 0
    assert await send(store, "LRANGE", "fog:actor:box:s/A/a", 0, -1) == [b"%d" % n for n in range(1, 251)]


@pytest.mark.parametrize("kind", ["actor_states", "idempotency_keys", "flows", "results"])
@pytest.mark.parametrize("value", [10**15, "x"])
async def test_forged_counter_is_recounted(store, kind, value):
    await store.claim("a", "me-1", ttl_s=60)
    await store.record(result("me-1"))
    await send(store, "HSET", "fog:budget:usage", kind, value)
    await store.budget.trim()
    kinds = (await store.budget.usage()).kinds
    assert (sum(kinds.values()) < 1000, kinds["idempotency_keys"] > 0) == (True, True)


async def test_shared_key_of_the_wrong_type_is_replaced(harness, store):
    harness.execute("SET", "fog:budget:recent", "x")
    await store.damage.scrub()
    assert await store.record(result("me-1")) == "recorded"
    assert await reports(store) == {"fog:budget:recent": Mentions("wrong type")}


async def test_steps_key_of_the_wrong_type_is_set_aside(harness, store):
    harness.execute("SET", "fog:steps:a", "x")
    assert await StepStore(store).get("a", "charge") is None
    assert await StepStore(store).put("a", "charge", "1", 60) == "1"
    assert list(await reports(store)) == ["fog:steps:a"]


@pytest.mark.parametrize("key", ["tasks", "bodies", "lists", "ready:work.shop", "claims", "limits", "states", "usage"])
async def test_limit_key_of_the_wrong_type_is_set_aside(harness, store, key):
    harness.execute("SET", f"fog:limit:{key}", "x")
    holder = Holder(store)
    with pytest.raises(StoreError, match="corrupt"):
        await holder.claim(entries=[entry("a")])
    assert await holder.claim(entries=[entry("a"), entry("b")]) == ["a"]
    assert list(await reports(store)) == [f"fog:limit:{key}"]
