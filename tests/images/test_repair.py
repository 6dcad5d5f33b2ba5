"""Tests of images/redis/repair with a real Redis whose files were damaged."""

from __future__ import annotations

import pytest
import redis.asyncio

from tests.images.conf import redis_manner
from tests.images.servers import running
from tests.services import RedisServer, ServiceFailed
from tests.support.errors import Mentions

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

KEPT = 20
UNFINISHED = b"*1\r\n$5\r\nMULTI\r\n*3\r\n$3\r\nSET\r\n$4\r\nlate\r\n$1\r\n1\r\n"
"""A script's partial write at a power failure. The transaction is incomplete, so no client received a reply."""


async def cut_power(server: RedisServer, end: bytes) -> None:
    """Kill Redis after it has acknowledged `KEPT` writes, and append `end` to its append-only file."""
    async with redis.asyncio.from_url(server.url) as client:
        for number in range(KEPT):
            await client.set(f"kept-{number}", "x")
    await server.kill9()
    [file] = (server.home / "appendonlydir").glob("*.incr.aof")
    with file.open("ab") as stream:
        stream.write(end)


@pytest.mark.parametrize(
    "end",
    [bytes(512), UNFINISHED[:-5], UNFINISHED, UNFINISHED + bytes(4096) + UNFINISHED],
    ids=["zeros", "half-a-command", "half-a-transaction", "a-page-is-missing"],
)
async def test_redis_keeps_acknowledged_writes_after_power_failure(end):
    async with running(RedisServer(config=redis_manner())) as server:
        await cut_power(server, end)
        await server.start()
        async with redis.asyncio.from_url(server.url) as client:
            assert await client.dbsize() == KEPT
        assert (server.home.parent / "console.log").read_text() == Mentions(len(end), "bytes")
        [copy] = server.home.glob("incomplete-*")
        assert copy.read_bytes() == end


async def test_extensive_corruption_requires_manual_repair():
    async with running(RedisServer(config=redis_manner())) as server:
        await cut_power(server, bytes(17 * 2**20))
        with pytest.raises(ServiceFailed, match="redis-check-aof --fix"):
            await server.start()


WRITE = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$10\r\n0123456789\r\n"
TRANSACTION = UNFINISHED + b"*1\r\n$4\r\nEXEC\r\n"
DAMAGED = {
    "a prefix": WRITE.replace(b"$10", b"%10") + WRITE,
    "the last write": WRITE.replace(b"$10", b"%10"),
    "a length that exceeds the file": WRITE.replace(b"$10", b"$90") + WRITE,
    "the last length": WRITE.replace(b"$10", b"$90"),
    "a command name": WRITE.replace(b"SET", b"RET") + WRITE,
    "the end of a transaction": TRANSACTION.replace(b"EXEC", b"EXEB") + WRITE,
    "a page before a write": bytes(4096) + WRITE,
    "a page before a transaction": UNFINISHED + bytes(4096) + TRANSACTION,
}


@pytest.mark.parametrize("part", DAMAGED)
async def test_damaged_writes_are_never_removed(part):
    async with running(RedisServer(config=redis_manner())) as server:
        await cut_power(server, DAMAGED[part])
        [file] = server.home.glob("appendonlydir/*.incr.aof")
        with file.open("rb") as stream:  # A failed start deletes the test server's directory.
            with pytest.raises(ServiceFailed, match="deploy restore"):
                await server.start()
            assert stream.read().endswith(DAMAGED[part])


async def test_damaged_base_file_requires_manual_repair():
    async with running(RedisServer(config=redis_manner())) as server:
        await cut_power(server, b"")
        [file] = server.home.glob("appendonlydir/*.base.rdb")
        file.write_bytes(file.read_bytes().replace(b"ctime", b"btime"))
        with pytest.raises(ServiceFailed, match="deploy restore"):
            await server.start()
