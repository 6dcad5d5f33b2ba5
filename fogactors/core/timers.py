"""Timers, the timeouts of asks, and the one-shot waits that they end: one heap of deadlines for all of them.

A cancel scope per ask costs more than the ask. Timeouts are therefore kept in buckets of 10 ms with one heap entry
each: an ask is added to and removed from a set. Its timeout is never early and at most one bucket late.

A cancelled timer stays in the heap until it is due, or until half of the heap is dead entries: then all of them are
removed, so that a million cancelled timers of an hour do not take memory for an hour.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections.abc import Callable, Generator
from typing import Any, Final, Protocol

import anyio

TIMED_OUT: Final = object()
"""The result of a waiter that ran out of time."""

_BUCKETS_PER_S: Final = 100
_MIN_SWEEP_SIZE: Final = 1024
"""Heap entries below which removing the dead ones is not worth the time."""


class Waiter(Protocol):
    """A result that one task awaits and another sets, at most once.

    It carries results, never exceptions: asyncio complains about a future whose exception nobody fetches. `done` is
    also true once the waiting task was cancelled.
    """

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def __await__(self) -> Generator[Any, None, Any]: ...


class PortableWaiter:
    """A waiter for any event loop that anyio supports."""

    __slots__ = ("_event", "_result")

    def __init__(self) -> None:
        self._event = anyio.Event()
        self._result: Any = None

    def done(self) -> bool:
        return self._event.is_set()

    def set_result(self, result: Any, /) -> None:
        self._result = result
        self._event.set()

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            yield from self._event.wait().__await__()
        except BaseException:
            self._event.set()  # a cancelled future is done, too
            raise
        return self._result


def waiter_factory() -> Callable[[], Waiter]:
    """Return the constructor of the fastest waiter for the running event loop.

    On asyncio this is the loop's own future, which is about five times faster than `anyio.Event`.
    """
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return PortableWaiter
    return loop.create_future


class Timer:
    """A scheduled call. `cancel` may be called more than once."""

    __slots__ = ("_armed", "_call")

    def __init__(self, call: Callable[[], None]) -> None:
        self._call: Callable[[], None] | None = call
        self._armed = True

    @property
    def pending(self) -> bool:
        """Return whether the call is still to come."""
        return self._armed and self._call is not None

    @property
    def is_needed(self) -> bool:
        """Return whether the heap must keep the entry until it is due."""
        return self.pending

    def cancel(self) -> None:
        self._call = None

    def fire(self) -> None:
        if self.pending and self._call is not None:
            self._armed = False
            self._call()

    def rearm(self) -> bool:
        """Make a timer that has fired pending again. Return false if it was cancelled."""
        self._armed = self._call is not None
        return self._armed


class _Bucket(Timer):
    """The waiters whose timeouts fall into the same 10 ms."""

    __slots__ = ("waiters",)

    def __init__(self, call: Callable[[], None]) -> None:
        super().__init__(call)
        self.waiters = set[Waiter]()

    @property
    def is_needed(self) -> bool:
        return bool(self.waiters)


class Timers:
    """The deadlines of an actor system or an embedded broker, which runs `run`.

    Args:
        clock: returns seconds, never going backwards.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._heap: list[tuple[float, int, Timer]] = []
        self._number = itertools.count()
        self._buckets: dict[int, _Bucket] = {}
        self._sweep_at = _MIN_SWEEP_SIZE
        self._wake = anyio.Event()

    def call_at(self, when: float, call: Callable[[], None]) -> Timer:
        """Call a plain function, which must not raise, at `when` on the clock."""
        timer = Timer(call)
        self._push(when, timer)
        return timer

    def reschedule(self, when: float, timer: Timer) -> None:
        """Schedule a periodic timer's next call, unless it was cancelled."""
        if timer.rearm():
            self._push(when, timer)

    def expire_at(self, when: float, waiter: Waiter) -> int:
        """Set the waiter's result to `TIMED_OUT` at `when`, or up to 10 ms later.

        Returns:
            The bucket's number, for `forget`.
        """
        if not math.isfinite(when):
            raise ValueError("a timeout must be a finite number of seconds: every wait is bounded")
        number = int(when * _BUCKETS_PER_S) + 1
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = _Bucket(lambda: self._expire(number))
            bucket.waiters.add(waiter)
            self._push(number / _BUCKETS_PER_S, bucket)
        else:
            bucket.waiters.add(waiter)
        return number

    def forget(self, bucket: int, waiter: Waiter) -> None:
        """Remove the timeout of a waiter that has its answer."""
        found = self._buckets.get(bucket)
        if found is not None:
            found.waiters.discard(waiter)

    async def run(self) -> None:
        """Fire due timers until this is cancelled."""
        while True:
            now = self.clock()  # read once: a timer that re-arms itself quickly must not keep this loop busy
            while self._heap and self._heap[0][0] <= now:
                heapq.heappop(self._heap)[2].fire()
            self._wake = anyio.Event()
            with anyio.move_on_after(max(0.0, self._heap[0][0] - self.clock()) if self._heap else None):
                await self._wake.wait()

    def wake(self) -> None:
        """Check for due timers now, because the clock was moved."""
        self._wake.set()

    def _push(self, when: float, timer: Timer) -> None:
        heapq.heappush(self._heap, (when, next(self._number), timer))
        if len(self._heap) >= self._sweep_at:
            self._sweep()
        if self._heap[0][2] is timer:
            self._wake.set()

    def _sweep(self) -> None:
        """Remove dead entries. The heap has at least doubled since the last time, so the cost per entry is constant."""
        self._heap = [entry for entry in self._heap if entry[2].is_needed]
        heapq.heapify(self._heap)
        self._buckets = {number: bucket for number, bucket in self._buckets.items() if bucket.waiters}
        self._sweep_at = max(_MIN_SWEEP_SIZE, 2 * len(self._heap))

    def _expire(self, bucket: int) -> None:
        found = self._buckets.pop(bucket, None)
        for waiter in () if found is None else found.waiters:
            if not waiter.done():
                waiter.set_result(TIMED_OUT)
