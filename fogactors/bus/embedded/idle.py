"""Detect that nothing will happen before a delay is over, so that a test's clock may skip it.

This is the idea of trio's `MockClock(autojump_threshold)`. trio asks its scheduler whether all tasks are waiting. An
event loop of asyncio cannot be asked, so we ask the broker, which sees all work: unsettled deliveries, and messages for
which there is a consumer.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import anyio
import anyio.lowlevel

from fogactors.bus.embedded.queue import MemoryQueue, MessageSource, Pump
from fogactors.core.timers import Timers

IDLE_S: Final = 0.001
"""Real seconds without a change. The time between an ack and the program's next publish is shorter."""

IDLE_TURNS: Final = 5
"""Turns of the event loop without a change after `IDLE_S`, because on a busy machine a millisecond may be no turn."""


class IdleSkipper:
    """A task that calls `skip(seconds)` when the broker is idle and the next message leaves its delay after `seconds`.

    The broker is idle if for a moment no delivery was unsettled, no message had a consumer (or one that lost its
    connection and will return), and no publish waited for its connection or its confirm.
    """

    def __init__(
        self, queues: Mapping[str, MessageSource], pump: Pump, timers: Timers, skip: Callable[[float], None] | None
    ) -> None:
        self._queues = queues
        self._pump = pump
        self._timers = timers
        self._skip = skip
        self._publishing = 0

    def __enter__(self) -> None:
        """Prevent skips while a publish waits."""
        self._publishing += 1

    def __exit__(self, *_: object) -> None:
        self._publishing -= 1
        self._pump.changed()

    async def run(self) -> None:
        """Skip delays until this is cancelled."""
        if self._skip is None:
            return
        while True:
            change = self._pump.next_change()
            if self._delay_s() > 0 and await _stays_idle(change) and (delay_s := self._delay_s()) > 0:
                self._skip(delay_s)
                self._timers.wake()
            await change.wait()  # also after a skip, because the message that leaves its delay is a change

    def _delay_s(self) -> float:
        """Return the seconds to skip; 0 if the broker is not idle, or nothing is delayed."""
        queues = [each for each in self._queues.values() if isinstance(each, MemoryQueue)]
        # Check the delays first, because there are few and most are empty.
        due = [expires for each in queues if (expires := each.next_expiry) is not None]
        if not due or self._publishing or any(each.has_work for each in queues):
            return 0.0
        return max(0.0, min(due) - self._timers.clock())


async def _stays_idle(change: anyio.Event) -> bool:
    with anyio.move_on_after(IDLE_S):
        await change.wait()
    for _ in range(IDLE_TURNS):
        await anyio.lowlevel.checkpoint()
    return not change.is_set()
