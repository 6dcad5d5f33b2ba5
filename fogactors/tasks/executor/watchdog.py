"""The watchdog for stalled consumers: connected, with messages in the queue, but without deliveries.

AMQP does not report this. A change of the queue's leader at the wrong moment, or a bug of the broker, could leave a
worker idle for ever. So when a consumer with room has been silent for long, the broker is asked for the length of its
queue. If messages wait twice in a row, the consumer is replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import anyio
from msgspec import Struct
from msgspec.structs import replace

from fogactors.bus.base import Bus
from fogactors.errors import BusError
from fogactors.tasks.events import ConsumerStalled
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.sources import Source

CHECKS: Final = 5
"""Checks during `watchdog_s`. A stall is noticed after `watchdog_s` and two more checks, at the latest."""


class Silence(Struct, frozen=True):
    """The silence of one subscription.

    Attributes:
        received: the number of deliveries so far.
        since: when that last changed, or when the queue was last empty.
        suspect: whether messages waited when the broker was last asked.
    """

    received: int
    since: float
    suspect: bool = False


def check_silence(
    now: float, received: int, has_capacity: bool, seen: Silence | None, limit_s: float
) -> tuple[Silence, bool]:
    """Return the new state of a subscription, and whether to ask the broker for the length of its queue."""
    if seen is None or received != seen.received or not has_capacity:
        return Silence(received, now), False
    return seen, seen.suspect or now - seen.since >= limit_s


def check_depth(now: float, ready: int, seen: Silence) -> tuple[Silence, bool]:
    """Return the new state of a silent subscription with `ready` waiting messages, and whether it is stalled.

    The first time is no stall: a message that was just published also waits for a moment.
    """
    if not ready:
        return Silence(seen.received, now), False
    return replace(seen, suspect=True), seen.suspect


class Watchdog:
    """The watchdog of one executor. It calls `replace` for each stalled queue, and that function must not block."""

    def __init__(
        self,
        bus: Bus,
        sources: Sequence[Source[Any]],
        config: ExecutorConfig,
        *,
        replace: Callable[[Source[Any]], None],
        emit: Callable[[object], None],
    ) -> None:
        self._bus = bus
        self._sources = sources
        self._config = config
        self._replace = replace
        self._emit = emit
        self._seen: dict[Source[Any], Silence] = {}

    async def run(self) -> None:
        """Check all queues until cancelled."""
        while True:
            await anyio.sleep(self._config.watchdog_s / CHECKS)
            for source in tuple(self._sources):
                await self._check(source)

    async def _check(self, source: Source[Any]) -> None:
        received, config = source.received, self._config
        has_capacity = source.credit > 0 and all(each.is_confirmed for each in source.active)
        seen, ask = check_silence(
            anyio.current_time(), received, has_capacity, self._seen.get(source), config.watchdog_s
        )
        self._seen[source] = seen
        if not ask:
            return
        try:
            ready = (await self._bus.inspect(source.queue)).ready
        except BusError:
            return  # An unavailable queue or connection says nothing about the consumer.
        if source.received != received or source.credit <= 0:
            return
        now = anyio.current_time()
        self._seen[source], is_stalled = check_depth(now, ready, seen)
        if is_stalled:
            del self._seen[source]
            self._emit(
                ConsumerStalled(
                    at=config.now(), worker=config.worker, queue=source.queue, ready=ready, silent_s=now - seen.since
                )
            )
            self._replace(source)
