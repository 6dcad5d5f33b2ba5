"""images/redis/repair before a real Redis whose files are as a power cut leaves them."""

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
"""What a script has written when the power goes: its transaction has no end, so nobody had an answer."""


async def cut_power(server: RedisServer, end: bytes) -> None:
    """Kill a Redis that has answered `KEPT` writes, and leave `end` behind them in its file."""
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
async def test_redis_comes_back_after_a_power_cut_with_all_that_it_had_answered(end):
    async with running(RedisServer(config=redis_manner())) as server:
        await cut_power(server, end)
        await server.start()
        async with redis.asyncio.from_url(server.url) as client:
            assert await client.dbsize() == KEPT
        assert (server.home.parent / "console.log").read_text() == Mentions(len(end), "bytes")


async def test_damage_with_much_behind_it_is_left_to_people():
    async with running(RedisServer(config=redis_manner())) as server:
        await cut_power(server, bytes(17 * 2**20))
        with pytest.raises(ServiceFailed, match="a broken disk"):
            await server.start()
