"""Concurrent requests share round trips to Redis, and do not otherwise affect each other."""

import asyncio
from uuid import uuid4

import anyio
import pytest
import redis

from fogactors.errors import StoreUnavailable
from fogactors.store import Store
from fogactors.store.pipeline import BATCH_REQUESTS
from tests.store.far import client, far
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


def echo(store: Store, text: str):
    return store.transport.command("echo", "ECHO", text)


def reads_of(server) -> int:
    with redis.Redis.from_url(server.url) as admin:
        return admin.info("stats")["total_reads_processed"]


async def test_concurrent_requests_share_a_round_trip(server):
    async with client(server.url) as store:
        await store.open()
        before = reads_of(server)
        replies = await asyncio.gather(*(echo(store, str(number)) for number in range(BATCH_REQUESTS)))
        assert replies == [b"%d" % number for number in range(BATCH_REQUESTS)]
        assert reads_of(server) - before < BATCH_REQUESTS / 5


async def test_consecutive_requests_do_not_linger(server, monkeypatch):
    monkeypatch.setattr("fogactors.store.pipeline.LINGER_S", 3600)
    async with client(server.url) as store:
        await store.open()
        with anyio.fail_after(30):
            assert [await echo(store, text) for text in "abc"] == [b"a", b"b", b"c"]


async def test_request_does_not_wait_for_a_blocked_batch(server):
    key = uuid4().hex
    async with client(server.url) as store:
        blocked = asyncio.create_task(store.transport.command("wait", "BLPOP", key, 0))
        await anyio.wait_all_tasks_blocked()
        await store.transport.command("release", "RPUSH", key, "x")
        assert (await blocked)[1] == b"x"


async def test_failed_request_does_not_affect_its_batch(server):
    async with client(server.url) as store:
        calls = [echo(store, "a"), store.transport.command("count", "INCR"), echo(store, "\ud800"), echo(store, "b")]
        first, rejected, unencodable, last = await asyncio.gather(*calls, return_exceptions=True)
    assert (first, last) == (b"a", b"b")
    assert isinstance(rejected, StoreUnavailable)
    assert str(rejected).startswith("count: ")
    assert isinstance(unencodable, UnicodeError)


async def test_missing_script_repeats_only_its_own_requests(server):
    key = uuid4().hex
    async with client(server.url) as store:
        await store.transport.command("forget the scripts", "SCRIPT", "FLUSH")
        claims = [store.claim(f"{key}-{number}", "a-1", ttl_s=60) for number in range(3)]
        *claimed, _ = await asyncio.gather(*claims, store.transport.command("count", "INCR", key))
        assert [claim.task_id for claim in claimed] == ["a-1"] * 3
        assert await store.transport.command("read", "GET", key) == b"1"


async def test_cancelled_caller_does_not_interrupt_its_batch(server):
    async with far(server) as (store, proxy):
        proxy.stall()
        cancelled, other = asyncio.create_task(echo(store, "a")), asyncio.create_task(echo(store, "b"))
        await anyio.wait_all_tasks_blocked()
        cancelled.cancel()
        proxy.resume()
        assert await other == b"b"
        assert proxy.accepted == 1


async def test_closing_the_client_fails_its_requests(server):
    async with far(server) as (store, proxy):
        proxy.stall()
        request = asyncio.create_task(echo(store, "a"))
        await anyio.wait_all_tasks_blocked()
        await store.close()
        with pytest.raises(StoreUnavailable, match="closed"):
            await request


async def test_abandoned_request_is_not_retried_after_a_reset(server):
    key = uuid4().hex
    async with far(server) as (store, proxy), client(server.url) as direct:
        proxy.half_open()
        abandoned = asyncio.create_task(store.transport.command("write", "SET", key, "old"))
        other = asyncio.create_task(echo(store, "a"))
        await eventually(lambda: direct.transport.command("read", "GET", key), "the first write")
        abandoned.cancel()
        await direct.transport.command("write", "SET", key, "new")
        proxy.resume()
        proxy.cut()
        assert await other == b"a"
        assert await direct.transport.command("read", "GET", key) == b"new"


async def test_request_is_sent_after_all_other_tasks_were_cancelled(server):
    async with client(server.url) as store:
        await store.open()
        await anyio.wait_all_tasks_blocked()
        others = asyncio.all_tasks()
        first = asyncio.create_task(echo(store, "a"))
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - others:  # This is what `asyncio.run` does at exit.
            task.cancel()
        with anyio.fail_after(30):
            assert await echo(store, "b") == b"b"
        assert first.cancelled()
