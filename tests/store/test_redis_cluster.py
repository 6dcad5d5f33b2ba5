"""Check the keys of the RabbitMQ cluster on Redis."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import closing

import anyio.to_thread
import pytest
import pytest_asyncio

from fogactors.errors import LeaseLost
from fogactors.store import CLUSTER_MASTER, CLUSTER_MEMBERS, Store
from tests.services import RedisServer
from tests.store.far import client, far, lose_the_answer
from tests.store.heartbeats import write_broker_beat

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

ONE, TWO = "rabbit@rabbitmq1", "rabbit@rabbitmq2"


@pytest_asyncio.fixture
async def store(server: RedisServer) -> AsyncIterator[Store]:
    async with client(server.url) as store:
        await store.transport._client.flushdb()
        yield store


async def test_cluster_key_names_match_old_scheduler(store: Store):
    redis = store.transport._client
    await store.acquire(CLUSTER_MASTER, ONE, 90)
    await store.join(CLUSTER_MEMBERS, ONE)
    write_broker_beat(store, ONE, 90)
    assert await redis.get("rabbitmq:cluster:master") == ONE.encode()
    assert await redis.smembers("rabbitmq:cluster:members") == {ONE.encode()}
    assert abs(int(await redis.get(f"rabbitmq:node:{ONE}:heartbeat")) - time.time()) < 5
    assert 80 < await redis.ttl(f"rabbitmq:node:{ONE}:heartbeat") <= 90
    others = {key.decode() for key in await redis.keys("*") if not key.startswith(b"rabbitmq:")}
    assert others == {"fog:fence:rabbitmq:cluster:master"}


async def test_member_that_writes_its_heartbeat_directly_to_redis_is_not_removed(store: Store):
    await store.transport._client.sadd("rabbitmq:cluster:members", ONE, TWO)
    await store.transport._client.set(f"rabbitmq:node:{ONE}:heartbeat", int(time.time()), ex=90)
    lease = await store.acquire(CLUSTER_MASTER, ONE, 90)
    assert await store.expire_members(lease, 0) == [TWO]


@pytest.mark.usefixtures("store")
async def test_retrying_member_expiry_does_not_remove_live_members(server: RedisServer):
    async with far(server) as (store, proxy):
        for node in (ONE, TWO):
            await store.join(CLUSTER_MEMBERS, node)
        with closing(store.heartbeat_writer()) as writer:
            await anyio.to_thread.run_sync(writer.broker_heartbeat, ONE, 0.001)  # Log in before a reply is dropped.
            await lose_the_answer(proxy, anyio.to_thread.run_sync(writer.broker_heartbeat, ONE, 90))
        lease = await store.acquire(CLUSTER_MASTER, ONE, 90)
        await lose_the_answer(proxy, store.expire_members(lease, 0))
        assert await store.members(CLUSTER_MEMBERS) == {ONE}
        await store.release(lease)
        with pytest.raises(LeaseLost):
            await store.expire_members(lease, 0)
