"""Large store requests and replies on a low-bandwidth link."""

from collections.abc import AsyncIterator

import anyio
import pytest
import pytest_asyncio

from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.server import serve
from fogactors.errors import StoreUnavailable
from fogactors.store import Store
from fogactors.store.breaker import within
from tests.services import service_url
from tests.store.far import client
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.asyncio, pytest.mark.system]

KEY = "fog:test:large"
VALUE = b"x" * 400_000
MBIT_S = 0.5
"""At this bandwidth, transferring `VALUE` takes 6.4 s, which exceeds the timeouts of both transports."""
TIMEOUT_S = 2.0


@pytest_asyncio.fixture(params=["up", pytest.param("redis", marks=pytest.mark.services)])
async def url(request: pytest.FixtureRequest) -> AsyncIterator[str]:
    if request.param == "redis":
        yield service_url("FOGACTORS_TEST_REDIS_URL")
        return
    async with serve(MemoryBroker(), Keyspace(), password="secret") as (host, port):
        yield f"amqp://up:secret@{host}:{port}"


async def write(store: Store, value: bytes = VALUE) -> None:
    await store.transport.command("write", "SET", KEY, value, "EX", 60)


async def read(store: Store) -> bytes:
    return await store.transport.command("read", "GET", KEY)


@pytest.mark.slow
async def test_slow_upload_does_not_time_out(url: str):
    async with TcpProxy.to_url(url) as proxy, client(proxy.url) as store:
        proxy.link.round_trip_s, proxy.link.mbit_s = 0.05, MBIT_S
        await store.open()
        await within(TIMEOUT_S, write(store))
        proxy.link.mbit_s = 1000
        assert await read(store) == VALUE


@pytest.mark.slow
async def test_slow_download_does_not_time_out(url: str):
    async with TcpProxy.to_url(url) as proxy, client(proxy.url) as store:
        await write(store)
        proxy.link.mbit_s = MBIT_S
        assert await within(TIMEOUT_S, read(store)) == VALUE


@pytest.mark.slow
async def test_download_times_out_when_link_goes_silent(url: str):
    async with TcpProxy.to_url(url) as proxy, client(proxy.url) as store:
        await write(store)
        proxy.link.mbit_s = MBIT_S

        async def stall() -> None:
            await eventually(lambda: proxy.link.down.bytes > 50_000)
            proxy.stall()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(stall)
            with anyio.fail_after(60), pytest.raises(StoreUnavailable):
                await read(store)
        proxy.cut()


@pytest.mark.slow
async def test_upload_to_silent_store_times_out(url: str):
    async with TcpProxy.to_url(url) as proxy, client(proxy.url) as store:
        proxy.link.round_trip_s = 0.05
        await store.open()
        proxy.stall()
        with anyio.fail_after(60), pytest.raises(StoreUnavailable):
            await write(store, VALUE[:10_000])
        proxy.cut()


async def test_small_replies_do_not_extend_timeout(url: str):
    async def poll(store: Store) -> None:
        while True:
            await store.read_clock()

    async with client(url) as store:
        with anyio.fail_after(60), pytest.raises(StoreUnavailable):
            await within(0.5, poll(store))
