"""A client that sends requests faster than they can be served still gets replies."""

import asyncio
import math
from contextlib import suppress

import anyio
import pytest

from fogactors.errors import StoreOverloaded, StoreUnavailable
from fogactors.store import pipeline
from fogactors.store.breaker import within
from fogactors.store.outage import OutageMonitor, StoreOutageStarted, monitor_of
from fogactors.store.pipeline import CONNECTIONS, MAX_WAIT_S
from fogactors.store.redis import RedisTransport
from fogactors.testing import run_virtual

REPLY_S = 0.4
CAPACITY_PER_S = CONNECTIONS / REPLY_S


class SlowRedis:
    """A replacement for the connections to Redis, on a virtual clock. Each round trip takes `REPLY_S`."""

    def __init__(self):
        self.requests = 0
        self.replies = 0
        self.stops_at = math.inf

    async def execute(self, batch):
        self.requests += 1
        await anyio.sleep(REPLY_S)
        if anyio.current_time() >= self.stops_at:
            await anyio.sleep_forever()
        self.replies += 1
        return dict.fromkeys(batch)


@pytest.fixture(autouse=True)
def single_requests(monkeypatch):
    """Disable batching, so that a small burst exceeds the client's capacity."""
    monkeypatch.setattr(pipeline, "BATCH_REQUESTS", 1)


@pytest.fixture
def outages(monkeypatch) -> list[object]:
    events = []
    monkeypatch.setattr(OutageMonitor, "report", events.append)
    monkeypatch.setattr(OutageMonitor, "_failed_at", -math.inf)
    monitor_of.cache_clear()
    return events


def connect() -> tuple[RedisTransport, SlowRedis]:
    transport = RedisTransport("redis://overloaded", "test")
    server = SlowRedis()
    transport._execute = server.execute
    return transport, server


async def send_burst(transport: RedisTransport, seconds: float) -> list[BaseException | None]:
    """Send as many requests as the server can process in `seconds`, each with a timeout of one second."""
    requests = [within(1.0, transport.command("ping", "PING")) for _ in range(round(CAPACITY_PER_S * seconds))]
    return await asyncio.gather(*requests, return_exceptions=True)


@pytest.mark.expensive
def test_overloaded_client_keeps_its_throughput_and_connections(outages):
    async def scenario():
        transport, server = connect()
        seconds = 2 * MAX_WAIT_S
        rejections = []

        async def request():
            try:
                await transport.command("ping", "PING")
            except StoreOverloaded as error:
                rejections.append(error)

        async with anyio.create_task_group() as requests:
            for _ in range(round(3 * CAPACITY_PER_S * seconds)):
                requests.start_soon(request)
                await anyio.sleep(1 / (3 * CAPACITY_PER_S))
        assert server.replies >= CAPACITY_PER_S * seconds
        assert server.requests == server.replies
        assert rejections

    run_virtual(scenario)
    assert outages == []


def test_queued_requests_do_not_time_out_while_replies_arrive():
    async def scenario():
        transport, _ = connect()
        assert not any(await send_burst(transport, seconds=MAX_WAIT_S / 2))

    run_virtual(scenario)


def test_queued_requests_time_out_when_replies_stop(outages):
    async def scenario():
        transport, server = connect()
        server.stops_at = anyio.current_time() + 2
        errors = await send_burst(transport, seconds=MAX_WAIT_S / 2)
        assert isinstance(errors[-1], StoreUnavailable)
        assert anyio.current_time() <= server.stops_at + 1.5

    run_virtual(scenario)
    assert [type(event) for event in outages] == [StoreOutageStarted]


def test_abandoned_request_is_not_an_outage_while_replies_arrive(outages):
    async def scenario():
        transport, _ = connect()
        burst = asyncio.create_task(send_burst(transport, seconds=MAX_WAIT_S / 2))
        await anyio.sleep(REPLY_S)
        with suppress(TimeoutError), anyio.fail_after(2):
            await transport.command("ping", "PING")
            pytest.fail("the request has overtaken the burst")
        await burst

    run_virtual(scenario)
    assert outages == []


def test_timeout_does_not_count_a_blocked_event_loop(outages):
    async def scenario():
        transport, _ = connect()

        async def send_after_stall():
            asyncio.get_running_loop().clock.elapsed_s += 5  # No callback runs during this time.
            await transport.command("ping", "PING")

        await within(1.0, send_after_stall())

    run_virtual(scenario)
    assert outages == []
