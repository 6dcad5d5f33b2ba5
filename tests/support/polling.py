"""Polling for conditions that no event announces, with a timeout that suits real services and processes."""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress

import psutil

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


def have_exited(processes: Iterable[psutil.Process]) -> bool:
    """Return whether all processes have exited, even if they have not been reaped yet."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                return False
    return True


async def reported(look_up):
    """Return a task's first status that its worker has stored. `look_up` is a function such as `handle.status`."""
    statuses = []

    async def is_reported() -> bool:
        statuses.append(await look_up())
        return statuses[-1].state != "queued or unknown"

    await eventually(is_reported, "the task's status")
    return statuses[-1]
