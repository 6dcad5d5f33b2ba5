"""The queue of the requests that are waiting for a Redis connection.

A long queue shows that the store is slow, not that it is unavailable. If queued requests timed out, their callers would
retry them, which adds load. Their timeouts therefore restart whenever an earlier request receives a reply.
"""

from __future__ import annotations

import math
from typing import Final

import anyio

from fogactors.errors import StoreOverloaded, StoreUnreachable
from fogactors.store.timeouts import RESTART_INTERVAL_S, RequestTimeout, current_timeout
from fogactors.util.clock import loop_time

MAX_WAIT_S: Final = 10.0
"""The maximum time in seconds that a request may wait. This bounds the queue if callers do not wait for replies."""
MAX_SILENCE_S: Final = 2.0
"""The maximum time in seconds that a request may wait while no reply arrives.

Without this limit, a request could be sent just before its timeout and be interrupted, which closes its connection.
"""


class RequestQueue:
    """A first-in, first-out queue that admits up to `size` concurrent requests."""

    def __init__(self, size: int) -> None:
        self._slots = anyio.Semaphore(size, fast_acquire=True)
        self._timeouts: dict[object, RequestTimeout] = {}
        """The timeouts of the waiting requests. Concurrent requests can share a timeout, so it cannot be the key."""
        self._restarted_at = -math.inf

    async def acquire(self, operation: str) -> None:
        """Wait for a slot. Unless this raises an error, the caller must call `release`.

        Raises:
            StoreUnreachable: No reply has arrived for `MAX_SILENCE_S`.
            StoreOverloaded: Replies are arriving, but the request has waited for `MAX_WAIT_S`.
        """
        queued_at = loop_time()
        request = object()
        timeout = current_timeout()
        if timeout is not None:
            self._timeouts[request] = timeout
        try:
            await self._slots.acquire()
        finally:
            self._timeouts.pop(request, None)

        now = loop_time()
        if now - max(queued_at, self._restarted_at) > MAX_SILENCE_S:
            self.release()
            raise StoreUnreachable(f"{operation}: Redis did not reply to earlier requests within {MAX_SILENCE_S:g} s")
        if now - queued_at > MAX_WAIT_S:
            self.release()
            raise StoreOverloaded(f"{operation}: the store is overloaded; the request was queued for {MAX_WAIT_S:g} s")

    def record_reply(self) -> None:
        """Restart the timeouts of the waiting requests."""
        now = loop_time()
        if now >= self._restarted_at + RESTART_INTERVAL_S:
            self._restarted_at = now
            for timeout in self._timeouts.values():
                timeout.restart()

    def release(self) -> None:
        self._slots.release()
