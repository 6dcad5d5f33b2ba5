"""The pytest plugin: the fixture `fogactors`, which runs services for one test.

    async def test_an_order_is_charged(fogactors):
        system = await fogactors(shop)
        handle = await charge.submit("order-7", 1250)
        assert await handle.result(timeout=5) == "order-7: 12.50 paid"

It needs a plugin that runs `async` tests, pytest-asyncio or anyio's own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import wraps
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from fogactors.testing.kit import Fog


@pytest.fixture
def fogactors(request: pytest.FixtureRequest) -> Callable[..., Awaitable[Fog]]:
    """Run services in memory until the test ends: `await fogactors(shop)`. Takes the options of `Service.testing`."""
    test: Callable[..., Awaitable[None]] = request.node.obj
    services = AsyncExitStack()

    @wraps(test)
    async def run(*args: Any, **kwargs: Any) -> None:
        async with services:
            await test(*args, **kwargs)

    # Around the test itself: its event loop may be closed before a fixture ends.
    request.node.obj = run

    async def start(service: Any, **options: Any) -> Fog:
        return await services.enter_async_context(service.testing(**options))

    return start
