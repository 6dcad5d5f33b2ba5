"""An actor that consumes queues: the lower half of executors' commands, reports, dead letters, events and calls."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

import anyio
from msgspec import Struct

from fogactors.bus.base import Bus, Consumer, Delivery
from fogactors.core import Actor, Exit
from fogactors.errors import ActorError, BusError, BusUnavailable

CLOSE_S: Final = 3.0
"""How long closing the channels may take."""
FIRST_RETRY_S: Final = 0.1
MAX_RETRY_S: Final = 5.0

T = TypeVar("T")


async def retry_publish(bus: Bus, publish: Callable[[], Awaitable[T]], timeout_s: float = math.inf) -> T:
    """Call `publish` with exponential backoff until the broker accepts the message, and return its result.

    Consumers use this instead of requeuing a delivery, which would count as a crash and run the handler again.

    Raises:
        BusError: The connection is lost, or the next attempt would start over `timeout_s` seconds after the first
            failure.
    """
    delay_s, deadline = FIRST_RETRY_S, math.inf
    while True:
        try:
            return await publish()
        except BusError:
            now = anyio.current_time()
            deadline = min(deadline, now + timeout_s)
            if not bus.is_open or now + delay_s > deadline:
                raise
        await anyio.sleep(delay_s)
        delay_s = min(2 * delay_s, MAX_RETRY_S)


class ConsumerLost(Struct, frozen=True):
    """The broker took the consumer away."""

    queue: str
    reason: str


class ConsumerActor(Actor[Any]):
    """An actor that consumes one queue or several.

    It fails when the broker takes a consumer away, so that its supervisor starts it again. The broker delivers again
    what it has not settled at its end.

    Attributes:
        bus: the connection.
    """

    def __init__(self, bus: Bus) -> None:
        self.bus = bus
        self.consumers: list[Consumer] = []
        self.has_lost_consumer = False

    async def consume(self, queue: str, take: Callable[[Delivery], None], prefetch: int) -> None:
        """Subscribe to a queue. `take` gets each delivery at once; it may `put` it into the mailbox."""

        def on_lost(reason: str) -> None:
            self.has_lost_consumer = True
            self.ctx.mailbox.put_system(ConsumerLost(queue, reason))

        self.consumers.append(await self.bus.consume(queue, take, prefetch=prefetch, on_lost=on_lost))

    def put(self, message: object) -> None:
        """Put a message into the actor's mailbox. When the actor is ending, the broker delivers it again."""
        with suppress(ActorError):  # not by a ref, which would reach the next incarnation
            self.ctx.mailbox.put_nowait(message)

    async def handle(self, message: Any) -> None:
        if isinstance(message, ConsumerLost):
            if not self.bus.is_open:
                return  # the connection is lost, and its link is about to restart this actor
            text = f"the broker took the consumer of {message.queue} away: {message.reason}"
            raise BusUnavailable(f"{self.ctx.path}: {text}")
        await self.on_message(message)

    async def on_message(self, message: Any) -> None:
        """Override to handle the messages that `put` was given."""

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        with anyio.move_on_after(CLOSE_S, shield=True), suppress(BusError):
            for consumer in self.consumers:
                await consumer.close()
