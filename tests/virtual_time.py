"""A pytest plugin that runs `asyncio` tests with the `virtual_time` marker on a `VirtualLoop`.

The marker can apply to a whole module. Tests with the `real_time` or `system` marker ignore it, which includes the
variants that use RabbitMQ or Redis.
"""

import asyncio
import sys
import threading
from collections.abc import Callable, Generator
from typing import Any

import pytest

from fogactors.testing.clock import VirtualLoop

# The virtual clock does not wait for threads or sockets, so a test that uses them would fail only occasionally.
_REAL_TIME_EVENTS = frozenset({"_thread.start_new_thread", "_thread.start_joinable_thread", "socket.connect"})
_is_virtual = False
"""Whether the current test runs in virtual time."""
_violations: list[str] = []


def pytest_configure() -> None:
    sys.addaudithook(_record_violation)


def _record_violation(event: str, arguments: tuple[object, ...]) -> None:
    # Ignore the background threads of earlier tests, which may still reconnect.
    if _is_virtual and event in _REAL_TIME_EVENTS and threading.current_thread() is threading.main_thread():
        _violations.append(event)


class _CheckedLoop(VirtualLoop):
    """A loop that also notices the threads that an earlier test has started, such as those of a shared pool."""

    def call_soon_threadsafe(self, *arguments: Any, **options: Any) -> asyncio.Handle:
        if threading.current_thread() is not threading.main_thread():
            _violations.append("call_soon_threadsafe")
        return super().call_soon_threadsafe(*arguments, **options)


def _create_loop() -> asyncio.AbstractEventLoop:
    return _CheckedLoop() if _is_virtual else asyncio.new_event_loop()


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    # This hook cannot see the markers of a single variant, so the factory chooses the loop when the test starts.
    return {"loop": _create_loop}


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    global _is_virtual
    markers = {marker.name for marker in item.iter_markers()}
    _is_virtual = {"virtual_time", "asyncio"} <= markers and not markers & {"real_time", "system"}
    _violations.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    try:
        yield
    finally:
        if _violations:
            reason = f"virtual time does not wait for threads or sockets ({_violations[0]})"
            pytest.fail(f"{reason}; add @pytest.mark.real_time")
