"""Clocks that a test controls.

- `run_virtual` runs actors on trio's `MockClock`, which jumps to the next deadline whenever all tasks are blocked. An
  hour of restarts takes milliseconds, and a deadlock fails immediately. It requires trio (`pip install trio`), because
  asyncio cannot detect that all tasks are blocked. Code that depends on asyncio must be tested in real time.
- `FakeClock` changes only when the test advances it. Use it for code that takes a clock as a parameter.
- `SkewedClock` runs in real time, but the test can also advance it.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

import anyio

T = TypeVar("T")


def run_virtual(main: Callable[..., Awaitable[T]], *args: Any, within_s: float = 30 * 86_400.0) -> T:
    """Run an async function in virtual time.

    For example::

        async def scenario():
            async with ActorSystem() as system:
                ...
                await anyio.sleep(3600)  # returns immediately

        run_virtual(scenario)

    Args:
        main: The async function to run.
        args: Its positional arguments.
        within_s: The timeout in virtual seconds. Defaults to 30 days. If the function deadlocks, the timeout expires
            immediately.

    Returns:
        The return value of `main`.

    Raises:
        TimeoutError: The function ran for longer than `within_s`.
        RuntimeError: trio is not installed.
    """
    try:
        from trio.testing import MockClock
    except ImportError as error:
        raise RuntimeError("virtual time requires trio; install it with: pip install trio") from error

    async def bounded() -> T:
        with anyio.fail_after(within_s):
            return await main(*args)

    return anyio.run(bounded, backend="trio", backend_options={"clock": MockClock(autojump_threshold=0)})


class FakeClock:
    """A clock that changes only when the test advances it.

    Pass the instance to code that expects a clock function, or call it to get the time in seconds::

        clock = FakeClock(start=0)
        clock.advance(60)
        assert clock() == 60

    Args:
        start: The initial time in seconds.
    """

    def __init__(self, start: float = 1_700_000_000.0) -> None:
        self.now = start

    def __call__(self) -> float:
        return self.now

    def advance(self, seconds: float) -> float:
        """Advance the clock.

        Args:
            seconds: The number of seconds to add.

        Returns:
            The new time in seconds.

        Raises:
            ValueError: `seconds` is negative.
        """
        if seconds < 0:
            raise ValueError(f"cannot move the clock backwards, got {seconds} s")
        self.now += seconds
        return self.now


class SkewedClock:
    """A clock that runs in real time and that the test can also advance.

    `now` and `monotonic` always advance together. Advancing the clock does not wake sleeping tasks; call
    `MemoryBroker.clock_moved` to notify a broker.

    Args:
        start: The initial date and time. Defaults to the current time.

    Attributes:
        skew_s: The total number of seconds by which the clock has been advanced.
    """

    def __init__(self, start: datetime | None = None) -> None:
        self.skew_s = 0.0
        self._start = time.monotonic()
        self._start_of_day = datetime.now(UTC) if start is None else start.astimezone(UTC)

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic() + self.skew_s

    def now(self) -> datetime:
        """Return the clock's date and time in UTC."""
        # Derive the date from the monotonic time, so that `now` and `monotonic` agree even if the system clock changes.
        return self._start_of_day + timedelta(seconds=self.monotonic() - self._start)

    def advance(self, seconds: float) -> None:
        """Advance the clock.

        Args:
            seconds: The number of seconds to add.

        Raises:
            ValueError: `seconds` is negative.
        """
        if seconds < 0:
            raise ValueError(f"cannot move the clock backwards, got {seconds} s")
        self.skew_s += seconds
