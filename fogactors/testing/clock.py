"""Clocks that a test controls.

- `run_virtual` runs actors on trio with its `MockClock`: when every task waits, the clock jumps to the next deadline.
  So an hour of restarts takes milliseconds, and a deadlock fails at once. This needs trio (`pip install trio`), because
  asyncio cannot tell whether every task waits. Code that needs asyncio itself must be tested in real time.
- `FakeClock` stands still until the test moves it, for code that takes a clock as a parameter.
- `SkewedClock` runs in real time, and the test can move it ahead.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

import anyio

T = TypeVar("T")


def run_virtual(main: Callable[..., Awaitable[T]], *args: Any, within_s: float = 30 * 86_400.0) -> T:
    """Run `await main(*args)` in virtual time and return its result.

        async def scenario():
            async with ActorSystem() as system:
                ...
                await anyio.sleep(3600)  # returns immediately

        run_virtual(scenario)

    Args:
        main: the test.
        args: its arguments.
        within_s: virtual seconds. A deadlock reaches the end of them at once.

    Raises:
        TimeoutError: it took longer than `within_s`.
        RuntimeError: trio is not installed.
    """
    try:
        from trio.testing import MockClock
    except ImportError as error:
        raise RuntimeError("virtual time needs trio; install it with: pip install trio") from error

    async def bounded() -> T:
        with anyio.fail_after(within_s):
            return await main(*args)

    return anyio.run(bounded, backend="trio", backend_options={"clock": MockClock(autojump_threshold=0)})


class FakeClock:
    """A clock that stands still until the test moves it: `store = Keyspace(clock := FakeClock())`."""

    def __init__(self, start: float = 1_700_000_000.0) -> None:
        self.now = start

    def __call__(self) -> float:
        return self.now

    def advance(self, seconds: float) -> float:
        """Let `seconds` pass and return the new time. Raises `ValueError` for negative seconds."""
        if seconds < 0:
            raise ValueError(f"time does not run backwards, got {seconds} s")
        self.now += seconds
        return self.now


class SkewedClock:
    """A clock that runs in real time, and that the test can move ahead.

    `now` and `monotonic` show the same time, as a time of day and in seconds. Tasks that sleep by this clock are not
    woken when it moves; `MemoryBroker.clock_moved` tells a broker. `start` is the first time of day, by default now.
    """

    def __init__(self, start: datetime | None = None) -> None:
        self.skew_s = 0.0
        self._start = time.monotonic()
        self._start_of_day = datetime.now(UTC) if start is None else start.astimezone(UTC)

    def monotonic(self) -> float:
        return time.monotonic() + self.skew_s

    def now(self) -> datetime:
        # Not `datetime.now()` plus the skew: if the machine's clock is set, the two times would differ.
        return self._start_of_day + timedelta(seconds=self.monotonic() - self._start)

    def advance(self, seconds: float) -> None:
        """Move the clock ahead. Raises `ValueError` for negative seconds."""
        if seconds < 0:
            raise ValueError(f"time does not run backwards, got {seconds} s")
        self.skew_s += seconds
