"""Copying an embedded store to Redis, as a user with the roles of an application."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest
import pytest_asyncio
import redis

from fogactors.messages import TaskResult
from fogactors.store import Claim, Keyspace, Store, local_store
from fogactors.store.connect import create_store
from fogactors.store.export import copy_plan
from fogactors.wire.access import User, redis_rules
from tests.store.test_contract_schedules import stored

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


@pytest.fixture
def raw(server):
    with redis.Redis.from_url(server.url) as client:
        client.flushall()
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
    await store.steps.put("a-1", "step", label, ttl_s)
    await store.schedules.swap("s/a", "", stored("s/a", label))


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
    assert await store.steps.get("a-1", "step") == label
    assert await store.schedules.get("s/a") == stored("s/a", label)
    for key in ("fog:result:a-1", "fog:once:key", "fog:steps:a-1"):
        assert ttl_s - 90 < raw.ttl(key) <= ttl_s


async def test_values_are_copied_with_their_remaining_ttl(target, raw):
    await copy_to(target)
    await assert_filled(target, raw, "source", 1000)


async def test_existing_values_and_their_ttl_take_precedence(target, raw):
    await fill(target, "target", 5000)
    await copy_to(target)
    await assert_filled(target, raw, "target", 5000)


async def test_result_of_later_generation_replaces_earlier_one(target):
    await fill(target, "target", 5000)
    await copy_to(target, generation=1)
    assert (await target.result("a-1")).name == "source"
