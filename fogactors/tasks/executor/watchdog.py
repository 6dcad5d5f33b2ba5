"""The watchdog for stalled consumers: connected, with messages in the queue, but without deliveries.

AMQP does not report this. A change of the queue's leader at the wrong moment, or a bug of the broker, could leave a
worker idle for ever. So when a consumer with room has been silent for long, the broker is asked for the length of its
queue. If messages wait twice in a row, the consumer is replaced.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

import anyio
from msgspec import Struct
from msgspec.structs import replace

from fogactors.bus.base import Bus
from fogactors.errors import BusError
from fogactors.tasks.events import ConsumerStalled
from fogactors.tasks.executor.intake import Intake, QueueSubscription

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
    """The watchdog of one executor. It calls `replace` with a stalled subscription; that must not block."""

    def __init__(
        self,
        bus: Bus,
        intake: Intake,
        limit_s: float,
        *,
        clock: Callable[[], float],
        replace: Callable[[QueueSubscription], None],
        emit: Callable[[object], None],
        worker: str,
    ) -> None:
        self._bus = bus
        self._intake = intake
        self._limit_s = limit_s
        self._clock = clock
        self._replace = replace
        self._emit = emit
        self._worker = worker
        self._seen: dict[QueueSubscription, Silence] = {}

    async def run(self) -> None:
        """Check all subscriptions until cancelled."""
        while True:
            await anyio.sleep(self._limit_s / CHECKS)
            self._seen = {each: quiet for each, quiet in self._seen.items() if each in self._intake.active}
            for subscription in self._intake.active:
                await self._check(subscription)

    async def _check(self, subscription: QueueSubscription) -> None:
        received, now = subscription.received, self._clock()
        has_capacity = subscription.unsettled < subscription.prefetch
        seen, ask = check_silence(now, received, has_capacity, self._seen.get(subscription), self._limit_s)
        self._seen[subscription] = seen
        if not ask:
            return
        try:
            ready = (await self._bus.inspect(subscription.queue)).ready
        except BusError:
            return  # the queue or the connection is unavailable, which says nothing about the consumer
        if subscription.received != received or subscription not in self._intake.active:
            return
        self._seen[subscription], stalled = check_depth(self._clock(), ready, seen)
        if stalled:
            silent_s, at = self._clock() - seen.since, datetime.now(UTC)
            self._emit(
                ConsumerStalled(at=at, worker=self._worker, queue=subscription.queue, ready=ready, silent_s=silent_s)
            )
            self._replace(subscription)
