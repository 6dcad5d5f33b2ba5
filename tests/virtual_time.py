"""A pytest plugin that runs `asyncio` tests with the `virtual_time` marker on a `VirtualLoop`.

The marker can apply to a whole module. It is ignored by tests with the `real_time` or `system` marker, including the
variants that use RabbitMQ or Redis.
"""

import asyncio
import socket
import threading
from collections.abc import Callable, Generator
from typing import Any

import pytest

from fogactors.testing.clock import VirtualLoop

_is_virtual = False
"""Whether the current test runs in virtual time."""


def _create_loop() -> asyncio.AbstractEventLoop:
    return VirtualLoop() if _is_virtual else asyncio.new_event_loop()


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    # This hook cannot see the markers of a single variant, so the factory chooses the loop when the test starts.
    return {"loop": _create_loop}


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    global _is_virtual
    markers = {marker.name for marker in item.iter_markers()}
    _is_virtual = {"virtual_time", "asyncio"} <= markers and not markers & {"real_time", "system"}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Fail a virtual-time test that starts a thread or connects a socket. Such a test would otherwise be flaky."""
    calls: list[str] = []

    def record(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            # The thread that renews an actor lease is needed only while a turn blocks the event loop.
            is_idle = getattr(arguments[0], "name", "") == "fogactors actor lease"
            # Threads of earlier tests may still be running.
            if threading.current_thread() is threading.main_thread() and not is_idle:
                calls.append(method.__qualname__)
            return method(*arguments)

        return call

    with pytest.MonkeyPatch.context() as patch:
        if _is_virtual:
            patch.setattr(threading.Thread, "start", record(threading.Thread.start))
            patch.setattr(socket.socket, "connect", record(socket.socket.connect))
        try:
            yield
        finally:
            if calls:
                reason = f"virtual time does not wait for threads or sockets ({calls[0]})"
                pytest.fail(f"{reason}; add @pytest.mark.real_time")
