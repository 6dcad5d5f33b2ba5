"""A subscription as the application sees it."""

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from fogactors.bus.base import Delivery
from fogactors.errors import WireError
from fogactors.features.messaging.deduplicator import Deduplicator
from fogactors.features.messaging.event import Event, event_of
from fogactors.payloads.values import decode_with
from fogactors.tasks.define.resources import Use
from fogactors.tasks.define.retry import RetryPolicy
from fogactors.tasks.run.threads import ThreadLimiter
from fogactors.wire.calls import BAD_VALUE, reason
from fogactors.wire.messages import EventMessage
from fogactors.wire.secrets import Secrets
from fogactors.wire.signatures import Function
lazy from fogactors.features.messaging.events import EventBus


@dataclass(slots=True)
class EventStats:
    """The counters for a subscription. They cover only this process, starting from the `subscribe` call.

    Attributes:
        handled: The number of events that were handled successfully.
        duplicates: The number of duplicates that were dropped.
        retried: The number of retries that were scheduled.
        dead_lettered: The number of events that were dead-lettered.
        abandoned: The number of events that failed permanently and were dropped without a dead letter.
        full: The number of times that the queue was found full. It is checked every `depth_poll_s` seconds.
        retries_until: The time, on the event loop's clock, by which all of this process's retries are due.
    """

    handled: int = 0
    duplicates: int = 0
    retried: int = 0
    dead_lettered: int = 0
    abandoned: int = 0
    full: int = 0
    retries_until: float = -math.inf


@dataclass(eq=False, repr=False, kw_only=True)
class Subscription:
    """A subscription created by `EventBus.subscribe`.

    This object stays valid across reconnects, although the actor that consumes the queue is restarted.

    Attributes:
        bus: The event bus that created the subscription.
        id: The ID of the subscription's actor.
        pattern: The pattern that selects the event types.
        group: The consumer group, or `None` if there is no group.
        queue: The name of the durable queue. If it is empty, the actor opens an exclusive queue.
        is_ours: Whether the bus declares the durable queue.
        handler: The function that handles each event.
        data_type: The type of the event's data, or `None` to use the handler's annotation.
        retry: The retry policy.
        concurrency: The number of events to handle concurrently.
        prefetch: The maximum number of events that this process holds.
        time_limit: The time limit for each handler call, in seconds.
        seen: The record of handled events, which is used to drop duplicates.
        stats: The subscription's counters for this process.

    Raises:
        ConfigError: The handler does not accept exactly one event, or its data type is not JSON serializable.
    """

    bus: "EventBus"
    id: str
    pattern: str
    group: str | None
    queue: str
    is_ours: bool
    handler: Callable[[Any], Any]
    data_type: Any
    retry: RetryPolicy
    concurrency: int
    prefetch: int
    time_limit: float
    seen: Deduplicator
    stats: EventStats = field(default_factory=EventStats)

    def __post_init__(self) -> None:
        self.function = Function(self.handler)
        self.function.subject = f"{self.function.name} cannot handle events"
        self.uses = self.function.pop_injected(Use)
        self.threads = ThreadLimiter(self.concurrency)
        self._data = self.function.data_decoder(Event, self.data_type)
        self._data.validate()
        self._redelivered: OrderedDict[int, int] = OrderedDict()
        self._starts = 0

    def __repr__(self) -> str:
        return f"Subscription(pattern={self.pattern!r}, group={self.group!r})"

    async def unsubscribe(self, *, forget: bool = False) -> None:
        """Stop the subscription. See `EventBus.unsubscribe`.

        Args:
            forget: Whether to delete the group's queue and the events in it.
        """
        await self.bus.unsubscribe(self, forget=forget)

    def count_start(self) -> int:
        """Record that a subscriber has started, and return how many this process has started before it."""
        self._starts += 1
        return self._starts - 1

    def count_survived(self, delivery: Delivery) -> int:
        """Record a redelivery, and return how many earlier redeliveries of that message this process has survived."""
        key = hash(delivery.body)
        count = self._redelivered.get(key, 0)
        self._redelivered[key] = count + 1
        if len(self._redelivered) > MAX_REDELIVERED:
            self._redelivered.popitem(last=False)
        return count

    def decode(self, wire: EventMessage) -> Event[Any]:
        """Convert a message to the event that the handler receives.

        Args:
            wire: The message from the broker.

        Returns:
            The event, with its data decoded as the handler's data type.

        Raises:
            WireError: The data does not match that type.
        """
        try:
            data = decode_with(self._data, wire.data)
        except BAD_VALUE as error:
            detail = Secrets(wire.event_type, wire.data).hide_values(reason(error))
            text = f"event {wire.event_type}: the data does not match handler {self.function.name}: {detail}"
            raise WireError(text) from error
        return event_of(wire, data)


MAX_REDELIVERED: Final = 10_000
"""The maximum number of redelivered events that a subscription remembers."""
