"""Open clients in the setup of a test suite and close them in the teardown, which may be separate tasks."""

from __future__ import annotations

import unittest
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
import pytest_asyncio

from fogactors import EventBus, RPCClient, RPCServer, TaskQueue, task
from fogactors.errors import UsageError
from fogactors.testing import Fog, fog
from tests.support.errors import raises


@task
async def add(a: int, b: int) -> int:
    return a + b


async def double(number: int) -> int:
    return 2 * number


@pytest_asyncio.fixture
async def system() -> AsyncIterator[Fog]:
    async with fog() as system:
        yield system


@pytest.mark.asyncio
async def test_test_kit_works_as_pytest_asyncio_fixture(system: Fog):
    assert await (await system.submit(add, 1, 2)).result(timeout=5) == 3


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
async def system_of_anyio(anyio_backend: str) -> AsyncIterator[Fog]:
    async with fog() as system:
        yield system


@pytest.mark.anyio
async def test_test_kit_works_as_anyio_fixture(system_of_anyio: Fog):
    assert await (await system_of_anyio.submit(add, 1, 2)).result(timeout=5) == 3


class WithUnittest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        stack = AsyncExitStack()
        self.bus = await stack.enter_async_context(EventBus("memory://", source="shop"))
        self.queue = await stack.enter_async_context(TaskQueue("memory://", "jobs"))
        self.server = await stack.enter_async_context(RPCServer("memory://", "math"))
        self.client = await stack.enter_async_context(RPCClient("memory://"))
        self.addAsyncCleanup(stack.aclose)

    async def test_every_client_works_in_a_unittest_fixture(self) -> None:
        await self.bus.publish("shop.order.placed")
        await self.queue.submit("print")
        self.server.register_handler(double)
        await self.server.start()
        assert await self.client.call("math", 2) == 4


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "make",
    [
        lambda: EventBus("memory://", source="shop"),
        lambda: TaskQueue("memory://", "jobs"),
        lambda: RPCServer("memory://", "math"),
        lambda: RPCClient("memory://"),
    ],
)
async def test_open_client_cannot_be_opened_again(make: Callable[[], Any]):
    client = make()
    for _ in range(2):  # A closed client can be reopened.
        async with client:
            with raises(UsageError, code="duplicate"):
                await client.__aenter__()
            assert client.session.bus.is_open
