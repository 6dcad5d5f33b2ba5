"""A client that sends requests faster than they can be served still gets replies."""

from contextlib import suppress

import anyio
import pytest

from fogactors.errors import StoreUnavailable
from fogactors.store.redis import CALL_TIMEOUT_S, CONNECTIONS, RedisTransport
from fogactors.testing import run_virtual

REPLY_S = 0.4
CAPACITY_PER_S = CONNECTIONS / REPLY_S


class SlowRedis:
    """A replacement for the redis-py client, which closes a connection whenever its request is interrupted."""

    def __init__(self):
        self.requests = self.replies = 0

    async def execute_command(self, *_):
        self.requests += 1
        await anyio.sleep(REPLY_S)
        self.replies += 1


@pytest.mark.expensive
def test_overloaded_client_keeps_its_throughput_and_connections():
    async def scenario():
        transport, seconds = RedisTransport("redis://overloaded", "test"), 5 * CALL_TIMEOUT_S
        transport._client = server = SlowRedis()

        async def request():
            with suppress(StoreUnavailable):
                await transport.command("ping", "PING")

        async with anyio.create_task_group() as requests:
            for _ in range(round(3 * CAPACITY_PER_S * seconds)):
                requests.start_soon(request)
                await anyio.sleep(1 / (3 * CAPACITY_PER_S))
        assert server.replies >= CAPACITY_PER_S * seconds
        assert server.requests == server.replies

    run_virtual(scenario)
