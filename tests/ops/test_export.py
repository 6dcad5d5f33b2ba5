"""Copying an embedded store to Redis, as a user with the roles of an application."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest
import pytest_asyncio
import redis

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import FogError
from fogactors.features.access import redis_rules
from fogactors.features.actors.store import ActorStore, Batch, HostStep, TurnReport, wake_channel
from fogactors.features.limits.overrides import OverrideStore
from fogactors.features.limits.store import CANCELLED_KEYS
from fogactors.features.schedules.store import ScheduleStore
from fogactors.features.steps.store import StepStore
from fogactors.ops.export import copy_plan
from fogactors.store import Claim, Store
from fogactors.store.connect import create_store
from fogactors.wire.access import User
from fogactors.wire.messages import TaskResult
from tests.features.schedules.test_store import stored
from tests.support.errors import raises
from tests.support.fog import empty_store

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


@pytest.fixture
def raw(server):
    with redis.Redis.from_url(server.url) as client:
        empty_store(client)
        yield client


@pytest_asyncio.fixture
async def target(server, raw) -> AsyncIterator[Store]:
    user = User("app", ("task-worker", "task-submitter"), password="secret")
    raw.execute_command("ACL SETUSER", user.name, *redis_rules(user).split())
    store = create_store(server.url_for(user.name, user.password), "test")
    yield store
    await store.close()


async def fill(store: Store, label: str, ttl_s: float, generation: int = 0) -> None:
    result = TaskResult(task_id="a-1", name=label, state="cancelled", generation=generation, finished=datetime.now(UTC))
    await store.cancel(result, ttl_s=ttl_s)
    await store.confirm("key", label, ttl_s=ttl_s)
    await StepStore(store).put("a-1", "step", label, ttl_s)
    await ScheduleStore(store).swap("s/a", "", stored("s/a", label))


async def copy_to(target: Store, generation: int = 0) -> None:
    source = Keyspace()
    await fill(local_store(source), "source", 1000, generation)
    for copy, items in copy_plan(source, target).values():
        for item in items:
            await copy(item)


async def assert_filled(store: Store, raw: redis.Redis, label: str, ttl_s: float) -> None:
    assert (await store.result("a-1")).name == label
    assert await store.cancelled() == {"a-1": 0}
    assert await store.claim("key", "other", ttl_s=1) == Claim(label, confirmed=True)
    assert await StepStore(store).get("a-1", "step") == label
    assert await ScheduleStore(store).get("s/a") == stored("s/a", label)
    for key in ("fog:result:a-1", "fog:once:key", "fog:steps:a-1"):
        assert ttl_s - 90 < raw.ttl(key) <= ttl_s


async def test_values_are_copied_with_their_remaining_ttl(target, raw):
    await copy_to(target)
    await assert_filled(target, raw, "source", 1000)


async def test_compact_idempotency_keys_are_copied(target):
    source = Keyspace()
    source.execute("HSET", "fog:budget:usage", "idempotency_keys", 20 << 20)
    await local_store(source).claim("key", "first", ttl_s=86_400)
    assert source.execute("KEYS", "fog:once:*") == []
    for copy, items in copy_plan(source, target).values():
        for item in items:
            await copy(item)
    assert await target.claim("key", "second", ttl_s=1) == Claim("first", confirmed=False)


async def test_limit_overrides_and_cancelled_keys_are_copied(target, raw):
    source = Keyspace()
    overrides = OverrideStore(local_store(source))
    await overrides.set("shop", "charge", None, rate="1/s")
    await overrides.set("shop", "charge", "acme", weight=3)
    await overrides.cancel_key("shop", "tenant", "gone")
    await OverrideStore(target).set("shop", "charge", "acme", weight=5)
    for copy, items in copy_plan(source, target).values():
        for item in items:
            await copy(item)
    assert [(each.rate, each.weight) for each in await OverrideStore(target).list()] == [("1/s", None), (None, 5)]
    [(member, cancelled_at)] = raw.zrange(CANCELLED_KEYS, 0, -1, withscores=True)
    assert cancelled_at == float(source.execute("ZSCORE", CANCELLED_KEYS, member))


async def test_existing_values_and_their_ttl_take_precedence(target, raw):
    await fill(target, "target", 5000)
    await copy_to(target)
    await assert_filled(target, raw, "target", 5000)


async def test_result_of_later_generation_replaces_earlier_one(target):
    await fill(target, "target", 5000)
    await copy_to(target, generation=1)
    assert (await target.result("a-1")).name == "source"


# -- Durable actors

DUE_MS = 4_102_444_800_000
CART, OUTBOX = "s/Cart/a", "s/Cart/$outbox.1"


async def with_actors() -> Keyspace:
    """Return a store with an actor, an outbox, an idempotency key and an early batch."""
    source = Keyspace()
    actors = ActorStore(local_store(source))
    await actors.post(Batch("x", 1, 0, [(CART, "1", "once"), (CART, "2", ""), (OUTBOX, "3", "")]))
    await actors.post_queued("s", Batch("x", 3, 2, [(CART, "5", "", "")]))
    await actors.step(HostStep("s", "w", 0, 1, [], ["s/Cart"], 1, 0))
    report = TurnReport(CART, record="[1,{}]", growth=67, timers=[(f"{CART}\ntick\nt", DUE_MS, False)])
    await actors.step(HostStep("s", "w", 1, 2, [report], [], 0, 0))  # The worker still holds the actor.
    return source


async def copy_actors(source: Keyspace, target: Store) -> list[str]:
    conflicts: list[str] = []
    for copy, items in copy_plan(source, target, conflicts).values():
        for item in items:
            await copy(item)
    return conflicts


async def test_actors_are_copied_once_with_their_memory_usage(target, raw):
    source = await with_actors()
    assert await copy_actors(source, target) == await copy_actors(source, target) == []
    for command in (
        ("HMGET", "fog:budget:usage", "actor_states", "actor_messages"),
        ("HGET", "fog:actor:state:s/Cart", "a"),
        ("LRANGE", f"fog:actor:box:{OUTBOX}", 0, -1),
        ("GET", "fog:actor:reply:once"),
    ):
        assert raw.execute_command(*command) == source.execute(*command)
    timer = ("fog:actor:timers:s", f"{CART}\ntick\nt")
    assert raw.zscore(*timer) == float(source.execute("ZSCORE", *timer))
    assert raw.lrange("fog:actor:ready:s/Cart", 0, -1) == [CART.encode()]
    assert raw.lrange("fog:actor:outboxes:s/Cart", 0, -1) == [OUTBOX.encode()]
    await ActorStore(target).post_queued("s", Batch("x", 2, 1, [(CART, "4", "")]))
    assert raw.lrange(f"fog:actor:box:{CART}", 0, -1) == [b"1", b"2", b"4", b"5"]


async def test_timer_in_a_copied_record_moves_to_the_clock_of_the_target(target, raw, monkeypatch):
    source = await with_actors()
    source.execute("HSET", "fog:actor:state:s/Cart", "a", json.dumps([1, {}, {"tick": ["t", "tick", {}, DUE_MS]}]))
    monkeypatch.setattr(Keyspace, "offset_s", 7.0)
    await copy_actors(source, target)
    in_record = json.loads(raw.hget("fog:actor:state:s/Cart", "a"))[2]["tick"][3]
    assert in_record == raw.zscore("fog:actor:timers:s", f"{CART}\ntick\nt") == DUE_MS + 7000


async def test_existing_actor_is_reported_instead_of_overwritten(target, raw):
    raw.hset("fog:actor:state:s/Cart", "a", "target")
    assert await copy_actors(await with_actors(), target) == [CART]
    assert (raw.hget("fog:actor:state:s/Cart", "a"), raw.llen(f"fog:actor:box:{CART}")) == (b"target", 0)


async def test_actor_that_changed_after_its_copy_is_reported(target):
    source = await with_actors()
    await copy_actors(source, target)
    await ActorStore(local_store(source)).post(Batch("y", 1, 0, [(OUTBOX, "6", "")]))
    assert await copy_actors(source, target) == [OUTBOX]


async def test_actors_are_not_copied_while_worker_runs(target):
    source = await with_actors()
    async with local_store(source).listen(wake_channel("s")):
        with raises(FogError, "stop `fogactors up`"):
            copy_plan(source, target)
