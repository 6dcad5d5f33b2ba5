"""Check real servers that are restricted, misconfigured or too old."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from uuid import uuid4

import anyio
import pytest
import redis.asyncio

from fogactors.errors import StoreUnavailable, StoreUnsupported
from fogactors.store import Store, done_channel
from fogactors.store.breaker import is_corrupt
from fogactors.store.format import FORMAT, FORMAT_KEY
from fogactors.wire.access import ACCESS_ROLES
from fogactors.wire.messages import TaskResult
from fogactors.wire.monitoring import Heartbeat, UplinkReport
from tests.services import RedisServer
from tests.services.releases import OLD_REDIS
from tests.services.replicated import SentinelServer
from tests.store.far import client
from tests.store.heartbeats import write_beat
from tests.store.restricted import CLUSTER, EVICTING, REPLICA, RestrictedRedis, SentinelPort, started
from tests.support.errors import raises
from tests.support.notifications import ready
from tests.support.polling import TIMEOUT_S
from tests.support.tls import TlsRedis, make_authority

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

AT = datetime(2026, 1, 1, tzinfo=UTC)
ADMINISTRATIVE = ("CONFIG", "INFO", "CLIENT", "HELLO")


@asynccontextmanager
async def store_with(**options) -> AsyncIterator[Store]:
    async with started(RestrictedRedis(**options)) as server, client(server.user_url) as store:
        yield store


async def use(store: Store) -> None:
    """Run a script, a subscription and a blocking request."""
    result = TaskResult(task_id=f"me{uuid4().hex[:6]}-1", name="t", state="succeeded", finished=AT)
    async with store.listen(done_channel(result.task_id)) as notifications:
        assert await store.record(result) == "recorded"
        with anyio.fail_after(10):
            assert await anext(notifications) == ready(result.task_id)
    await anyio.to_thread.run_sync(write_beat, store, Heartbeat(node="n1", role="heartbeat", at=AT), 60)
    assert len(await store.heartbeats()) == 1


async def check_until_reply(store: Store) -> None:
    """Repeat the check while the store seems unavailable, as a process does at startup."""
    with anyio.fail_after(TIMEOUT_S):
        while True:
            with suppress(StoreUnavailable):
                return await store.check()
            await anyio.sleep(0.1)


@pytest.mark.parametrize("how", ["renamed", "denied"])
async def test_store_works_without_administrative_commands(how):
    async with store_with(**{how: ADMINISTRATIVE}) as store:
        await store.check(runs_scripts=True)
        assert store.clock.is_shared
        await use(store)
        assert "used_memory" not in await store.transport.describe()


async def test_store_in_another_format_is_rejected():
    async with store_with() as store:
        await store.transport.command("set the format", "SET", FORMAT_KEY, FORMAT + 1)
        with raises(StoreUnsupported, f"format '{FORMAT + 1}'", f"format {FORMAT}"):
            await store.check()


async def stored_format(store: Store) -> bytes | None:
    return await store.transport.command("read the format", "GET", FORMAT_KEY)


async def test_only_a_sender_of_values_raises_the_format():
    async with store_with() as store:
        await store.check()
        assert await stored_format(store) is None
        await store.check(sends_values=True)
        assert await stored_format(store) == b"2"


async def test_format_is_not_raised_while_an_older_process_runs():
    old = Heartbeat(schema="beat/1", node="n1", role="worker-shop", at=AT)
    async with store_with() as store:
        await anyio.to_thread.run_sync(write_beat, store, old, 60)
        with raises(StoreUnsupported, "older version", "worker-shop on n1"):
            await store.check(sends_values=True)
        assert await stored_format(store) is None


@pytest.mark.parametrize("fields", [{}, {"schema": "beat/1", "uplink": UplinkReport()}], ids=["current", "old site"])
async def test_other_heartbeats_do_not_delay_the_format(fields):
    async with store_with() as store:
        await anyio.to_thread.run_sync(write_beat, store, Heartbeat(node="n1", role="site", at=AT, **fields), 60)
        await store.check(sends_values=True)
        assert await stored_format(store) == b"2"


async def test_version_and_role_are_described_without_info():
    async with started(RestrictedRedis(denied=("INFO",))) as server, client(server.user_url) as store:
        fields = await store.transport.describe()
    assert (fields[f"{server.release.product.lower()}_version"], fields["role"]) == (server.version, "master")


@pytest.mark.parametrize("how", ["renamed", "denied"])
@pytest.mark.parametrize("command", ["TIME", "SCRIPT", "EVALSHA", "PUBLISH"])
async def test_missing_required_command_is_named(how, command):
    async with store_with(**{how: (command,)}) as store:
        with raises(StoreUnsupported, command):
            await store.check(runs_scripts=True)


@pytest.mark.parametrize("how", ["renamed", "denied"])
@pytest.mark.parametrize("command", ["WAIT", "PUBLISH"])
async def test_replication_commands_are_required_only_with_min_replicas(how, command):
    async with started(RestrictedRedis(**{how: (command,)})) as server:
        async with client(server.user_url) as store:
            await store.check()
        async with client(f"{server.user_url}?min_replicas=1") as store:
            with raises(StoreUnsupported, f"rejects {command}", "ACL" if how == "denied" else "enable"):
                await store.check()


async def test_worker_without_channel_permissions_is_rejected():
    server = RedisServer(users={"app": "on >secret ~* +@all"})
    async with started(server), client(server.url_for("app", "secret")) as store:
        with raises(StoreUnsupported, "PUBLISH", "&fog:*"):
            await store.check(runs_scripts=True)


async def test_worker_with_outdated_acl_is_told_to_regenerate_it():
    server = RedisServer(users={"app": "on >secret ~fog:result:* &* +@all"})
    async with started(server), client(server.url_for("app", "secret")) as store:
        with raises(StoreUnsupported, "fogactors access redis-acl", "~fog:*"):
            await store.check(runs_scripts=True)


async def test_missing_command_is_not_mistaken_for_a_corrupt_record():
    async with store_with(renamed=("GET",)) as store:
        with raises(StoreUnsupported, "lacks a required command") as caught:
            await store.result("me-1")
    assert not is_corrupt(caught.value)


async def test_role_without_scripts_needs_no_script_permission():
    async with store_with(denied=("@scripting",)) as store:
        await store.check()
        with pytest.raises(StoreUnsupported):
            await store.check(runs_scripts=True)


@pytest.mark.system
@pytest.mark.parametrize("renamed", [(), ADMINISTRATIVE])
async def test_redis_6_is_rejected(renamed):
    async with store_with(release=OLD_REDIS, renamed=renamed) as store:
        with raises(StoreUnsupported, "too old", "7.0"):
            await store.check()


@pytest.mark.parametrize("renamed", [(), ADMINISTRATIVE])
async def test_cluster_mode_is_rejected(renamed):
    async with store_with(config=CLUSTER, renamed=renamed) as store:
        for call in (store.check, lambda: use(store)):
            with raises(StoreUnsupported, "cluster mode"):
                await call()


@pytest.mark.parametrize("renamed", [("INFO",), ("HELLO",)])
async def test_replica_is_rejected(renamed):
    async with store_with(config=REPLICA, renamed=renamed) as store:
        with raises(StoreUnsupported, "replica", code="replica"):
            await store.check()


async def test_sentinel_port_is_rejected():
    async with started(SentinelPort()) as server, client(server.url) as store:
        with raises(StoreUnsupported, "points to a Redis Sentinel"):
            await store.check()


@pytest.mark.parametrize("url", ["redis://app:secret@127.0.0.1:{}/0", "redis://127.0.0.1:{}/1"])
async def test_sentinel_port_is_recognized_if_the_handshake_fails(url):
    async with started(SentinelServer([], "")) as server, client(url.format(server.port)) as store:
        with raises(StoreUnsupported, "points to a Redis Sentinel"):
            await store.check()


async def test_sentinel_url_for_a_plain_server_is_rejected(server):
    async with client(f"redis+sentinel://:{server.password}@127.0.0.1:{server.port}/fog") as store:
        with raises(StoreUnsupported, "not a Redis Sentinel", "redis://"):
            await store.check()


@pytest.mark.parametrize(("suffix", "path"), [("", "0"), ("+sentinel", "fog")])
async def test_tls_url_for_a_port_without_tls_is_rejected(server, suffix, path):
    async with client(f"rediss{suffix}://127.0.0.1:{server.port}/{path}") as store:
        with raises(StoreUnsupported, "does not use TLS", f"redis{suffix}://"):
            await check_until_reply(store)


@pytest.mark.parametrize(("suffix", "path"), [("", "0"), ("+sentinel", "fog")])
async def test_url_without_tls_for_a_tls_port_is_rejected(tmp_path, suffix, path):
    async with (
        started(TlsRedis(make_authority(tmp_path, "ca"))) as server,
        client(f"redis{suffix}://127.0.0.1:{server.port}/{path}") as store,
    ):
        with raises(StoreUnsupported, "requires TLS", f"rediss{suffix}://"):
            await check_until_reply(store)


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru"])
async def test_eviction_is_rejected_until_the_policy_is_fixed(policy):
    async with (
        started(RestrictedRedis(config={**EVICTING, "maxmemory-policy": policy})) as server,
        client(server.url) as store,
        redis.asyncio.from_url(server.url) as admin,
    ):
        with raises(StoreUnsupported, policy, "noeviction"):
            await store.check()
        await admin.config_set("maxmemory-policy", "noeviction")
        await store.check()


async def test_eviction_policy_without_a_memory_limit_is_accepted():
    async with store_with(config={"maxmemory-policy": "allkeys-lru"}) as store:
        await store.check()


async def test_database_out_of_range_is_rejected(server):
    async with client(server.url.removesuffix("/0") + "/16") as store:
        with raises(StoreUnsupported, "database number"):
            await store.check()


async def test_password_is_accepted_by_a_server_without_one():
    async with started(RestrictedRedis(config={"requirepass": '""'})) as server, client(server.url) as store:
        await store.check()


async def test_error_for_renamed_auth_omits_the_password():
    server = RestrictedRedis(renamed=("AUTH",), config={"requirepass": '""'})
    async with started(server), client(server.url) as store:
        with raises(StoreUnsupported, "AUTH") as caught:
            await store.check()
    assert server.password not in str(caught.value)


async def test_failover_after_the_check_is_an_outage():
    async with started(RestrictedRedis()) as server, redis.asyncio.from_url(server.url) as admin:
        async with client(server.url) as store:
            await store.check()
        await admin.replicaof("127.0.0.1", "1")
        async with client(server.url) as store:
            await store.check()
            with pytest.raises(StoreUnavailable):
                await store.check_writable()


@pytest.mark.slow
@pytest.mark.parametrize("role", ACCESS_ROLES)
async def test_every_role_passes_the_check_under_its_acl(walled, role):
    async with client(f"{walled.url_of(role)}?min_replicas=1") as store:
        await store.check(runs_scripts=role in ("tier-executor", "task-worker", "dlq-reaper"))


async def test_operator_can_read_memory_and_persistence_settings(walled):
    async with client(walled.url_of("operator")) as store:
        assert {"used_memory", "maxmemory_policy", "aof_enabled"} <= (await store.transport.describe()).keys()
