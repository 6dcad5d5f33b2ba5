"""Polling for conditions that no event announces, with a timeout that suits real services and processes."""

import time
from collections.abc import Callable

from fogactors import testing

TIMEOUT_S = 30.0


async def eventually(condition: Callable[[], object], what: str = "the condition", timeout: float = TIMEOUT_S) -> None:
    """Call `fogactors.testing.eventually` with a longer default timeout."""
    await testing.eventually(condition, what, timeout)


def eventually_sync(condition: Callable[[], object], what: str) -> None:
    """Poll without an event loop, so that the condition can use the blocking API."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"not within {TIMEOUT_S:g} s: {what}"
        time.sleep(0.01)
