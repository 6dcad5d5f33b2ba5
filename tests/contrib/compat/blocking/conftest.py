"""Fixtures for the blocking API, whose tests are synchronous."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable
from pathlib import Path
from typing import Any

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal

from fogactors.service.blocking.loop import current
from tests.support.backend import Backend, MemoryBackend, OpenBackend, open_backend, rabbitmq_backend
from tests.support.fog import Services

from .programs import Programs

__all__ = ["open_backend"]  # fixtures


@dataclass
class BlockingBackend:
    """A synchronous wrapper of a `Backend`. Its proxy runs in the event loop of `portal`."""

    backend: Backend
    portal: BlockingPortal

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.backend, name)

        async def call(*args: Any) -> Any:
            result = attribute(*args)
            return await result if isawaitable(result) else result

        if not callable(attribute):
            return attribute
        # An embedded broker belongs to the event loop of the blocking API.
        loop = current() if isinstance(self.backend, MemoryBackend) else self.portal
        return lambda *args: loop.call(partial(call, *args))


def _blocking(opened: AbstractAsyncContextManager[Backend]) -> Iterator[BlockingBackend]:
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(opened) as backend:
        yield BlockingBackend(backend, portal)


@pytest.fixture
def backend(open_backend: OpenBackend) -> Iterator[BlockingBackend]:
    yield from _blocking(open_backend())


@pytest.fixture
def rabbit(services: Services) -> Iterator[BlockingBackend]:
    yield from _blocking(rabbitmq_backend(services))


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    """Start user programs and clean them up after the test."""
    started = Programs(tmp_path)
    yield started
    started.clean_up()
