"""The members, heartbeats and leases of the RabbitMQ cluster, in every store."""

import anyio.to_thread
import pytest

from fogactors.errors import LeaseLost, StoreUnavailable
from fogactors.store import CLUSTER_MASTER, CLUSTER_MEMBERS, CLUSTER_STOPPING
from tests.store.heartbeats import write_broker_beat

pytestmark = pytest.mark.asyncio

ONE, TWO, THREE = "rabbit@rabbitmq1", "rabbit@rabbitmq2", "rabbit@rabbitmq3"


async def test_node_that_lost_the_master_lease_cannot_remove_members(store, other, harness):
    await store.join(CLUSTER_MEMBERS, ONE)
    old = await store.acquire(CLUSTER_MASTER, TWO, 1)
    await harness.advance(1.1)
    with pytest.raises(LeaseLost):
        await store.expire_members(old, 0)
    new = await other.acquire(CLUSTER_MASTER, TWO, 30)  # the same node after a restart: only the token differs
    with pytest.raises(LeaseLost):
        await store.expire_members(old, 0)
    assert await store.members(CLUSTER_MEMBERS) == {ONE}
    assert await other.expire_members(new, 0) == [ONE]


async def test_members_are_not_removed_until_lease_is_old_enough(store, other, harness):
    """All heartbeats may be missing because the store was unavailable."""
    await store.join(CLUSTER_MEMBERS, ONE)
    lease = await store.acquire(CLUSTER_MASTER, ONE, 60)
    assert await store.expire_members(lease, 1.5) == []
    await harness.advance(1.6)
    await store.release(lease)
    lease = await other.acquire(CLUSTER_MASTER, TWO, 60)  # The new holder has only just started monitoring.
    assert await other.expire_members(lease, 1.5) == []
    await harness.advance(0.8)
    assert await other.expire_members(lease, 1.5) == []
    await harness.advance(0.8)
    assert await other.expire_members(lease, 1.5) == [ONE]


async def test_cluster_leases_are_independent(store, other):
    master = await store.acquire(CLUSTER_MASTER, ONE, 30)
    assert await other.acquire(CLUSTER_STOPPING, TWO, 30) is not None
    assert await other.acquire(CLUSTER_MASTER, TWO, 30) is None
    assert await other.holder(CLUSTER_MASTER) == ONE
    await store.release(master)
    assert (await other.acquire(CLUSTER_MASTER, TWO, 30)).token > master.token


async def test_members_without_a_heartbeat_are_removed(store, other, harness):
    for node in (THREE, ONE, TWO):
        await store.join(CLUSTER_MEMBERS, node)
    write_broker_beat(store, ONE, 1)
    write_broker_beat(store, TWO, 1)
    write_broker_beat(store, TWO, 60)
    lease = await other.acquire(CLUSTER_MASTER, TWO, 60)
    assert await other.expire_members(lease, 0) == [THREE]
    assert await other.expire_members(lease, 0) == []
    await harness.advance(1.1)
    assert await other.expire_members(lease, 0) == [ONE]
    assert await store.members(CLUSTER_MEMBERS) == {TWO}
    write_broker_beat(store, ONE, 60)
    assert await store.members(CLUSTER_MEMBERS) == {TWO}  # A heartbeat alone does not add a member.
    await store.join(CLUSTER_MEMBERS, ONE)
    assert await other.expire_members(lease, 0) == []
    assert await store.members(CLUSTER_MEMBERS) == {ONE, TWO}


async def test_broker_heartbeat_can_be_written_from_a_thread(store):
    def write() -> None:
        writer = store.heartbeat_writer()
        writer.broker_heartbeat(ONE, 60)
        writer.close()
        with pytest.raises(StoreUnavailable):
            writer.broker_heartbeat(TWO, 60)

    for node in (ONE, TWO):
        await store.join(CLUSTER_MEMBERS, node)
    await anyio.to_thread.run_sync(write)
    lease = await store.acquire(CLUSTER_MASTER, ONE, 60)
    assert await store.expire_members(lease, 0) == [TWO]
