"""Connecting to a real Redis server through a host name whose lookups hang or return outdated addresses."""

import asyncio
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from fogactors.errors import StoreUnreachable
from fogactors.store.breaker import within
from tests.store.test_redis_sentinel import client, retried
from tests.support.errors import raises
from tests.support.polling import TIMEOUT_S

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

HOST = "store.invalid"


def resolve_with(monkeypatch, lookup) -> None:
    """Resolve `HOST` to the addresses that `lookup` returns."""
    resolve = socket.getaddrinfo

    def getaddrinfo(host, *args, **kwargs):
        return [info for each in (lookup() if host == HOST else [host]) for info in resolve(each, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.fixture
def url(server) -> str:
    return f"redis://:{server.password}@{HOST}:{server.port}"


@pytest.fixture
def dead_address(server) -> Iterator[str]:
    """An address that ignores connection attempts, because its accept queue is full."""
    if sys.platform != "linux":
        pytest.skip("only Linux routes 127.0.0.2 by default")
    address = "127.0.0.2", server.port
    with socket.create_server(address, backlog=0), socket.create_connection(address):
        yield address[0]


@pytest.mark.parametrize("timeout_s", [0.8, TIMEOUT_S], ids=["caller times out", "connection times out"])
async def test_dead_address_does_not_hide_a_working_one(url, dead_address, monkeypatch, timeout_s):
    resolve_with(monkeypatch, lambda: [dead_address, "127.0.0.1"])
    async with client(url) as store:
        await retried(lambda: within(timeout_s, store.read_clock()))


async def test_connection_error_names_the_host(monkeypatch):
    resolve_with(monkeypatch, lambda: ["127.0.0.1"])
    async with client(f"redis://{HOST}:1") as store:
        with raises(StoreUnreachable, f"{HOST}:1"):
            await store.read_clock()


async def test_hanging_lookup_does_not_delay_the_next_connection(url, monkeypatch):
    started, released = threading.Event(), threading.Event()

    def hang_once() -> list[str]:
        if not started.is_set():
            started.set()
            released.wait(2 * TIMEOUT_S)
        return ["127.0.0.1"]

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    resolve_with(monkeypatch, hang_once)
    try:
        async with client(url) as store:
            await retried(store.read_clock)
        assert started.is_set()
    finally:
        released.set()
