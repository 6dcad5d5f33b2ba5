"""The time of day that all machines share: the store's.

Clocks of edge nodes may be wrong by minutes or years. A deadline that one machine sets and another one checks must not
depend on either clock.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cache, partial
from typing import Final

SKEW_WARNING_S: Final = 5.0
"""The clock skew in seconds at which a warning is shown. Skew is harmless, because deadlines use the store's clock."""
SLOW_REPLY_S: Final = 1.0
"""A measurement slower than this does not replace an earlier one, because its error can be half of its duration."""

_steady: Callable[[], float] = time.monotonic
if sys.platform == "linux":  # where `monotonic` stops while the machine sleeps
    _steady = partial(time.clock_gettime, time.CLOCK_BOOTTIME)


class Clock:
    """The store's time of day, computed from this machine's steady clock and a measured offset.

    A change of the machine's clock has no effect. Before the first measurement, `now` is the machine's own time.

    Args:
        is_shared: whether the machine's own time is the store's, because the store is in this process.
    """

    __slots__ = ("_is_shared", "_offset")

    def __init__(self, *, is_shared: bool = False) -> None:
        self._is_shared = is_shared
        self._offset: float | None = None

    def now(self) -> datetime:
        """Return the time of day in UTC, at about the cost of `datetime.now(UTC)`."""
        offset = self._offset
        if offset is None:
            return datetime.now(UTC)
        return datetime.fromtimestamp(_steady() + offset, UTC)

    @property
    def is_shared(self) -> bool:
        """Return whether `now` is the same on other machines."""
        return self._is_shared or self._offset is not None

    @property
    def skew_s(self) -> float:
        """Seconds by which the machine's clock is ahead of the store's (negative: behind); 0 while unknown."""
        return 0.0 if self._offset is None else time.time() - _steady() - self._offset

    @staticmethod
    def steady() -> float:
        """Return the steady clock's time in seconds, for `measured`."""
        return _steady()

    def measured(self, store_s: float, asked: float) -> None:
        """Adjust the offset. May be called from any thread.

        Args:
            store_s: the store's reply, a Unix time in seconds.
            asked: the time of `steady` before the request.
        """
        now = _steady()
        if self._offset is None or now - asked <= SLOW_REPLY_S:
            self._offset = store_s - (asked + now) / 2


@cache
def clock_of(url: str) -> Clock:
    """Return the clock of the store at a URL. All clients in this process share its measurements."""
    return Clock()


def skew_text(skew_s: float) -> str:
    """Describe how wrong this machine's clock is."""
    return f"this machine's clock is {abs(skew_s):.0f} s {'ahead of' if skew_s > 0 else 'behind'} the store's"
