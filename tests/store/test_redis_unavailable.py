"""Test behavior while Redis is unavailable or rejects writes.

Messages keep flowing, and results are queued on the bus until they can be stored. The outage and the recovery are each
logged in one line.
"""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import anyio
import msgspec
import pytest
import redis
import redis.asyncio
from msgspec import Raw

from fogactors.ops.probe import ask
from tests.services import RedisServer, ServiceUnavailable, skip_or_fail
from tests.support.errors import Mentions
from tests.support.fog import DEADLINE_S, Fog, connected, submitting
from tests.support.page import free_port
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


def outages(process, change: str, component: str | None = None) -> list[dict]:
    return [each for each in process.logged(f"StoreOutage{change}") if each.get("component") == component]


@asynccontextmanager
async def own_redis(fog: Fog, config: Mapping[str, str] | None = None) -> AsyncIterator[RedisServer]:
    """Provide a Redis server that the test may stop, and make the commands of `fog` use it."""
    server = RedisServer(config=config)
    try:
        await server.start()
    except ServiceUnavailable as error:
        skip_or_fail(error)
    fog.services = replace(fog.services, redis_url=server.url)
    try:
        yield server
    finally:
        with anyio.CancelScope(shield=True):
            await server.stop(grace_s=0)


async def test_startup_succeeds_while_redis_is_down(fog):
    async with own_redis(fog) as server:
        await server.kill9()
        reaper = await fog.role("dlq-reaper")
        executor = await fog.executor()
        submit = fog.start_submit("add", "a=40", "b=2")
        await executor.line("StoreOutageStarted")
        await server.restart()
        done = await submit.wait()
        assert (done.code, done.out) == (0, "42\n")
        assert [(await each.stop()).code for each in (reaper, executor)] == [0, 0]


@pytest.mark.slow
async def test_outage_lasts_until_redis_has_loaded_its_data(fog):
    # With these settings, Redis takes five seconds to load 1,000 keys. It accepts some commands during that time.
    config = {"appendonly": "no", "key-load-delay": "5000", "loading-process-events-interval-bytes": "1024"}
    async with own_redis(fog, config) as server:
        async with redis.asyncio.from_url(server.url) as client:
            await client.mset({f"key-{n}": os.urandom(100) for n in range(1000)})
            await client.save()
        executor = await fog.executor(STORE__URL=f"{server.url}?persistence=optional")
        await server.kill9()
        await executor.line("StoreOutageStarted")
        await server.restart()
        await executor.line("StoreOutageEnded")
        assert (await executor.stop()).code == 0
        # If the outage had ended early, a request that Redis rejected while loading would have started another one.
        assert [each for each in executor.logged("StoreOutageStarted") if "loading" in each["error"]] == []


@pytest.mark.parametrize("seconds", [12, pytest.param(60, marks=pytest.mark.slow)])
async def test_results_survive_long_redis_outage_and_executor_crash(fog, tmp_path, seconds):
    trace, per_s, tick_s = tmp_path / "trace", 40, 0.1
    trace.touch()
    async with own_redis(fog) as server, submitting(fog.services) as submitter, connected(fog.services) as bus:
        reaper = await fog.role("dlq-reaper")
        executors = [await fog.executor()]
        task, handles, late = f"{fog.module}.append", [], []
        await (await submitter.submit_raw(task, line(trace, "first"))).outcome(DEADLINE_S)
        os.kill(server.pid, signal.SIGSTOP)
        until_s = anyio.current_time() + seconds
        while anyio.current_time() < until_s:
            for _ in range(int(per_s * tick_s)):
                handles.append(await submitter.submit_raw(task, line(trace, f"task-{len(handles)}", 0.02)))
            if len(executors) == 1 and anyio.current_time() > until_s - seconds / 2:
                executors[0].kill9()
                executors.append(
                    fog.start("run", "tier-executor", "--tier", "light", "-i", fog.module, LOG__LEVEL="debug")
                )
            late.append((await bus.inspect("tasks.normal")).ready)
            await anyio.sleep(tick_s)
        await eventually(lambda: lines(trace) > len(handles), "all have run while the store was away")
        os.kill(server.pid, signal.SIGCONT)
        results = [await handle.outcome(DEADLINE_S) for handle in handles]
        assert [msgspec.json.decode(each.value) for each in results] == [f"task-{n}" for n in range(len(handles))]
        # Each second's tasks were consumed within the next second, except while there was no executor.
        assert max(late[: len(late) // 2 - 1]) <= 2 * per_s
        first, second = executors
        assert len(outages(first, "Started")) == 1
        assert not outages(first, "Ended")
        await eventually(lambda: outages(second, "Ended", "results"), "it is over")
        assert len(outages(second, "Started")) == len(outages(second, "Ended")) == 1
        # The store was unavailable for deduplication, so the dead executor's unacked tasks may have run twice.
        # Those whose results it had already published are counted as duplicates.
        twice = lines(trace) - 1 - len(handles)
        counted = sum(len(each.logged("DuplicateResult")) for each in (*executors, reaper))
        # The prefetch grows with the rate of short tasks, but stays well below the number of tasks per second.
        assert 0 <= counted <= twice <= per_s
        assert (await second.stop()).code == 0
        assert not [each for each in second.logged("ActorExited") if each["exit"] == "failed"]
        assert not reaper.logged("ActorExited")


Mend = Callable[[], Awaitable[None]]


@asynccontextmanager
async def failover(server: RedisServer, proxy: TcpProxy) -> AsyncIterator[Mend]:
    """Perform a planned failover, in which the master becomes a replica but keeps its connections.

    `proxy` stands in for the service name and is switched to the new master at the end.
    """
    new = RedisServer()
    new.password = server.password
    async with new, redis.asyncio.from_url(server.url) as old, redis.asyncio.from_url(new.url) as next_:
        await old.config_set("repl-diskless-sync-delay", 0)
        for each in (old, next_):
            await each.config_set("masterauth", server.password)
        await next_.replicaof("127.0.0.1", str(server.port))

        async def is_synced() -> bool:
            return (await old.info("replication")).get("slave0", {}).get("state") == "online"

        async def is_replica() -> bool:
            return (await old.info("replication"))["role"] == "slave"

        await eventually(is_synced, "the replica has all data")
        await old.execute_command("FAILOVER")
        await eventually(is_replica, "the replica is the master")

        async def mend() -> None:
            proxy.target = ("127.0.0.1", new.port)

        yield mend


@asynccontextmanager
async def full(server: RedisServer, _proxy: TcpProxy) -> AsyncIterator[Mend]:
    async with redis.asyncio.from_url(server.url) as admin:
        await admin.config_set("maxmemory", "1kb")

        async def mend() -> None:
            await admin.config_set("maxmemory", "0")

        yield mend


@asynccontextmanager
async def unable_to_save(server: RedisServer, _proxy: TcpProxy) -> AsyncIterator[Mend]:
    """Make a snapshot fail, so that Redis rejects all writes with MISCONF."""
    in_the_way = server.home / "dump.rdb"
    async with redis.asyncio.from_url(server.url) as admin:

        async def save(status: str) -> None:
            async def has_ended() -> bool:
                info = await admin.info("persistence")
                return not info["rdb_bgsave_in_progress"] and info["rdb_last_bgsave_status"] == status

            await admin.bgsave()
            await eventually(has_ended, f"a snapshot that ends with {status}")

        in_the_way.mkdir()
        await admin.config_set("save", "3600 1000000")
        await save("err")

        async def mend() -> None:
            in_the_way.rmdir()
            await save("ok")

        yield mend


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trouble", "says"),
    [(failover, "read only replica"), (full, "maxmemory"), (unable_to_save, "MISCONF")],
    ids=["failover", "full", "read-only"],
)
@pytest.mark.parametrize("seconds", [3, pytest.param(60, marks=pytest.mark.slow)])
async def test_no_result_is_lost_while_redis_rejects_writes(fog, trouble, says, seconds):
    async with own_redis(fog) as server, TcpProxy.to("127.0.0.1", server.port) as proxy:
        fog.services = replace(fog.services, redis_url=server.url.replace(str(server.port), str(proxy.port)))
        probed = free_port()

        def redis_is() -> str:
            return ask("readyz", "127.0.0.1", probed)["facts"].get("redis", "not asked")

        reaper, executor = await fog.role("dlq-reaper"), await fog.executor(PROBE__PORT=str(probed))
        async with submitting(fog.services) as submitter:
            handles = []

            async def load(seconds: float) -> None:
                until_s = anyio.current_time() + seconds
                while anyio.current_time() < until_s:
                    handles.append(await submitter.submit_raw(f"{fog.module}.add", Raw(b'{"a": 1}')))
                    await anyio.sleep(0.05)

            await load(1)
            await eventually(lambda: redis_is() == "ok", "it is ready")
            async with trouble(server, proxy) as mend:
                await load(seconds)
                await eventually(lambda: says in redis_is(), f"the probe tells of it, and not: {redis_is()}")
                await mend()
                await load(1)
                results = [await handle.outcome(DEADLINE_S) for handle in handles]
                assert {each.state for each in results} == {"succeeded"}
                await eventually(lambda: redis_is() == "ok", f"it is ready again, and not: {redis_is()}")
                assert outages(executor, "Started", "results"), "all results could be recorded"
                assert [(await each.stop()).code for each in (reaper, executor)] == [0, 0]


@pytest.mark.slow
async def test_revoked_redis_permission_does_not_fail_tasks(fog):
    name = f"fog-{uuid4().hex[:8]}"
    everything = ("on", ">secret", "~*", "&*", "+@all")
    with redis.Redis.from_url(fog.services.redis_url) as admin:
        try:
            admin.execute_command("ACL", "SETUSER", name, *everything)
            url = f"redis://{name}:secret@{fog.services.redis_url.rpartition('@')[2]}"
            reaper = await fog.role("dlq-reaper", STORE__URL=url)
            executor = await fog.executor(STORE__URL=url)
            admin.execute_command("ACL", "SETUSER", name, "-@write", "-@scripting")
            submit = fog.start_submit("add", "a=1")
            await eventually(lambda: outages(executor, "Started", "results"), "the warning")
            assert outages(executor, "Started", "results")[0]["error"] == Mentions("no permissions")
            admin.execute_command("ACL", "SETUSER", name, *everything)
            assert (await submit.wait()).out == "2\n"
            assert [(await each.stop()).code for each in (reaper, executor)] == [0, 0]
            assert not executor.logged("ActorExited") + reaper.logged("ActorExited")
        finally:
            admin.execute_command("ACL", "DELUSER", name)


def line(path: Path, text: str, seconds: float = 0.0) -> Raw:
    return Raw(msgspec.json.encode({"path": str(path), "line": text, "seconds": seconds}))


def lines(path: Path) -> int:
    return len(path.read_text().splitlines())
