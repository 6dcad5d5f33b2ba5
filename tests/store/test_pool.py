"""Test when the pool closes the connections that a burst of requests has opened."""

from __future__ import annotations

import pytest
import pytest_asyncio

from fogactors.store.pool import IDLE_TIMEOUT_S, NamedPool
from fogactors.util.latency import RoundTrip
from fogactors.util.timings import DEFAULT_TIMINGS, METERED_IDLE_S, Timings
from tests.store.restricted import connection_from

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

BURST = 4


class Clock:
    now = 0.0


@pytest.fixture
def clock(monkeypatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("fogactors.store.pool.loop_time", lambda: clock.now)
    return clock


@pytest_asyncio.fixture
async def pool(request, server):
    timings = getattr(request, "param", DEFAULT_TIMINGS)
    pool = NamedPool.from_url(server.url, name="test", round_trip=RoundTrip(), timings=timings)
    yield pool
    await pool.disconnect()


async def ping_connections(pool: NamedPool, count: int) -> list:
    """Take `count` connections at once, ping and release each one, and return them."""
    connections = [await connection_from(pool) for _ in range(count)]
    for connection in connections:
        await connection.send_command("PING")
        assert await connection.read_response() == b"PONG"
        await pool.release(connection)
    return connections


def count_open(connections: list) -> int:
    return sum(connection.is_connected for connection in connections)


async def test_idle_connections_are_closed_under_a_steady_load(pool, clock):
    connections = await ping_connections(pool, BURST)
    for _ in range(3):
        clock.now += IDLE_TIMEOUT_S / 2
        await ping_connections(pool, 1)
    assert count_open(connections) == 1


async def test_recently_used_connections_stay_open(pool, clock):
    connections = await ping_connections(pool, BURST)
    clock.now += IDLE_TIMEOUT_S / 2
    await ping_connections(pool, 1)
    assert count_open(connections) == BURST


async def test_connection_in_use_stays_open(pool, clock):
    await ping_connections(pool, BURST)
    subscriber = await connection_from(pool)
    clock.now += 2 * IDLE_TIMEOUT_S
    await ping_connections(pool, 1)
    assert subscriber.is_connected


async def test_closed_connections_reopen_for_the_next_burst(pool, clock):
    connections = await ping_connections(pool, BURST)
    clock.now += 2 * IDLE_TIMEOUT_S
    await ping_connections(pool, 1)
    assert count_open(connections) == 1
    assert set(await ping_connections(pool, BURST)) == set(connections)


@pytest.mark.parametrize("pool", [Timings(is_metered=True)], indirect=True, ids=["metered"])
async def test_connections_stay_open_between_polls_on_a_metered_link(pool, clock):
    connections = await ping_connections(pool, BURST)
    clock.now += METERED_IDLE_S
    await ping_connections(pool, 1)
    assert count_open(connections) == BURST
