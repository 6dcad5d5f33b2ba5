"""The pytest plugin, whose `fogactors` fixture runs services for the duration of a test.

For example::

    async def test_an_order_is_charged(fogactors):
        system = await fogactors(shop)
        handle = await charge.submit("order-7", 1250)
        assert await handle.result(timeout=5) == "order-7: 12.50 paid"

The fixture requires a plugin that runs `async` tests, such as pytest-asyncio or the anyio plugin.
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
    """Run services in memory until the test finishes.

    Call `await fogactors(shop)` to start a service. Keyword arguments are passed to `Service.testing`.
    """
    test: Callable[..., Awaitable[None]] = request.node.obj
    services = AsyncExitStack()

    @wraps(test)
    async def run(*args: Any, **kwargs: Any) -> None:
        async with services:
            await test(*args, **kwargs)

    # Wrap the test function, because the test's event loop may be closed before fixture teardown runs.
    request.node.obj = run

    async def start(service: Any, **options: Any) -> Fog:
        return await services.enter_async_context(service.testing(**options))

    return start
