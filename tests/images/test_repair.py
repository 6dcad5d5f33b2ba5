"""Tests of images/redis/repair with a real Redis whose files were damaged as by a power failure."""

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


async def test_extensive_corruption_requires_manual_repair():
    async with running(RedisServer(config=redis_manner())) as server:
        await cut_power(server, bytes(17 * 2**20))
        with pytest.raises(ServiceFailed, match="a broken disk"):
            await server.start()
