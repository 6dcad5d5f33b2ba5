"""Store request timeouts that distinguish a slow store or link from a dead one.

A request usually has several timeouts: the transport's and those of its callers. Each is registered in a context
variable, so that the transport can extend all of them while the request makes progress.

A queued request's timeouts restart when an earlier request receives a reply. Each part of a large reply also restarts
them. Upload progress cannot be observed, because Redis replies only after the last byte, and proxies accept data
long before they deliver it. An upload is therefore given extra time in proportion to its size.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from types import TracebackType
from typing import Final

import anyio

SEGMENT_BYTES: Final = 536
"""TCP's default segment size. A working connection carries at least one segment per round trip."""
MIN_BYTES_PER_S: Final = 3750
"""The lowest supported bandwidth, 30 kbit/s."""
RESTART_INTERVAL_S: Final = 0.1
"""The minimum time between restarts of all the pending requests' timeouts, of which there can be thousands."""

_innermost: Final[ContextVar[RequestTimeout | None]] = ContextVar("fogactors store timeout", default=None)


class RequestTimeout:
    """A context manager like `anyio.move_on_after`, whose deadline moves while a store request makes progress."""

    __slots__ = ("_outer", "_scope", "_seconds")

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._scope = anyio.CancelScope(deadline=asyncio.get_running_loop().time() + seconds)
        self._outer = _innermost.get()

    def __enter__(self) -> anyio.CancelScope:
        _innermost.set(self)
        return self._scope.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        _innermost.set(self._outer)
        return self._scope.__exit__(kind, error, traceback)

    def restart(self, delay_s: float = 0.0) -> None:
        """Restart this timeout and the enclosing ones, so that they start counting `delay_s` seconds from now."""
        self._scope.deadline = max(self._scope.deadline, asyncio.get_running_loop().time() + delay_s + self._seconds)
        if self._outer is not None:
            self._outer.restart(delay_s)


def current_timeout() -> RequestTimeout | None:
    """Return the innermost timeout of the current task."""
    return _innermost.get()


def upload_s(size: int, round_trip_s: float) -> float:
    """Return the time in seconds to allow for sending `size` bytes. It is negligible on a LAN."""
    return min(size // SEGMENT_BYTES * round_trip_s, size / MIN_BYTES_PER_S)
