"""Connect to Redis through a proxy that can break the connection."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager

import anyio

from fogactors.store import Store
from fogactors.store.connect import create_store
from tests.services import RedisServer
from tests.support.proxy import TcpProxy


@asynccontextmanager
async def quiet() -> AsyncIterator[None]:
    complaints: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(str(context)))
    yield
    gc.collect()
    await asyncio.sleep(0.01)
    assert complaints == []


@asynccontextmanager
async def client(url: str) -> AsyncIterator[Store]:
    async with quiet():
        store = create_store(url, "test")
        try:
            yield store
        finally:
            await store.close()


@asynccontextmanager
async def far(server: RedisServer) -> AsyncIterator[tuple[Store, TcpProxy]]:
    """Yield a connected client, and the proxy to its server."""
    async with (
        TcpProxy.to("127.0.0.1", server.port) as proxy,
        client(server.url.replace(str(server.port), str(proxy.port))) as store,
    ):
        await store.open()
        yield store, proxy
        proxy.resume()


async def lose_the_answer[T](proxy: TcpProxy, operation: Awaitable[T]) -> T:
    """Let Redis execute the operation, but drop the reply so that redis-py retries it."""
    answers: list[T] = []

    async def ask() -> None:
        answers.append(await operation)

    proxy.half_open()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(ask)
        await anyio.sleep(0.2)  # Wait for Redis to execute the operation.
        assert answers == []
        proxy.resume()
        assert proxy.cut() >= 1
    return answers[0]
