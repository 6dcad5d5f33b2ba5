from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import pytest

from tests.support.backend import open_backend
from tests.support.polling import TIMEOUT_S

__all__ = ["open_backend"]  # fixtures


@pytest.fixture
def open_api(request, open_backend):
    """Return a context manager factory that takes the arguments of `TaskApi` and connects without a worker."""

    @asynccontextmanager
    async def open_api(*handlers, **options):
        async with open_backend() as backend, AsyncExitStack() as stack:
            api = request.param(backend, handlers, **options)
            await api.open(stack)
            with anyio.fail_after(2 * TIMEOUT_S):
                yield api

    return open_api
