"""The event bus: services publish what happens, and subscribe to what others publish.

    async with EventBus("amqp://shop@rabbitmq1/%2Ffog", source="fabrication") as bus:
        await bus.subscribe("fabrication.print.#", audit, group="audit")
        await bus.publish("fabrication.print.started", {"job_id": "print_123"})

Publishers do not know their subscribers, and no subscriber slows them down. A subscription with a group is a durable
queue: it keeps events while no process of the group runs, its processes share them, and each group gets all events.
Without a group a process gets the events that are published while it subscribes.
"""

from __future__ import annotations

import itertools
import math
import secrets
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, TypedDict, TypeVar

import anyio
from msgspec import Raw

from fogactors.bus.base import CONNECT_TIMEOUT_S, MAX_BODY, PUBLISH_TIMEOUT_S, Message
from fogactors.calls import BAD_VALUE, reason, to_json
from fogactors.core import Events
from fogactors.core.signals import stop_signal
from fogactors.errors import ActorError, ConfigError, NoSuchChild, SpecError, WireError
from fogactors.messages import EventMessage
from fogactors.messaging.event import Event, check_event_type, check_group, check_pattern, group_queue
from fogactors.messaging.session import Connected, Session
from fogactors.messaging.subscriber import Deduplicator, Subscription, child
from fogactors.store.connect import close_store, create_store
from fogactors.tasks.retry import MAX_DELAY_S, RetryPolicy
from fogactors.tasks.times import UNKNOWN_FOR_S
from fogactors.tasks.tracing import causation_id, sending
from fogactors.tasks.tracing import correlation_id as current_correlation
from fogactors.wire.codec import encode
from fogactors.wire.topology import EVENTS, EVENTS_MAX_LENGTH
from fogactors.wire.url import MEMORY

T = TypeVar("T")

EVENT_RETRY: Final = RetryPolicy(attempts=4, first_s=1.0, factor=4.0, max_s=65_536.0, jitter=False)
"""A handler is called again after 1, 4 and 16 s; then its event is a dead letter."""
HANDLER_S: Final = 60.0
MAX_HOLD_S: Final = 1500.0
"""How long a process may hold an event, its wait for others included. The broker allows 1,800 s."""
EXTRA_PREFETCH: Final = 9
"""Events that are fetched beyond those that are handled, so that the next one is there when one is done."""
FORGET_S: Final = 20.0
"""How long to wait for retries to return before their queue is deleted."""


class SubscribeOptions(TypedDict, total=False):
    """The options of `EventBus.subscribe` that it shares with the blocking one."""

    queue: str | None
    retry: RetryPolicy
    concurrency: int
    prefetch: int | None
    timeout: float


@dataclass(kw_only=True, eq=False, repr=False)
class EventBusOptions:
    """The options of an `EventBus`, with and without `await`.

    Args:
        exchange: a topic exchange, which must exist.
        store: the URL of a Redis (or `memory://`), through which the processes of a group know which events the others
            have handled. Without it each process knows its own.
        dedup_window_s: how long a subscription remembers what it has handled. With 0 it drops no duplicates.
        publish_timeout_s: seconds for one publish, the wait for a connection included.
        connect_timeout_s: seconds to wait for the broker.
        max_body: bytes that an event may have.
        max_length: events that may wait for a group, as `[events] max_length` says at the broker. `EventGroupFull` is
            emitted at that number.
        depth_poll_s: seconds between two checks of it.
        unknown_for_s: seconds that an event whose data does not match the handler waits for another process of the
            group before it is dead-lettered. The default is 3600, or 0 for a `memory://` URL.
    """

    exchange: str = EVENTS
    store: str | None = None
    dedup_window_s: float = 900.0
    publish_timeout_s: float = PUBLISH_TIMEOUT_S
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    max_body: int = MAX_BODY
    max_length: int = EVENTS_MAX_LENGTH
    depth_poll_s: float = 5.0
    unknown_for_s: float | None = None


@dataclass(eq=False, repr=False)
class EventBus(Connected, EventBusOptions):
    """Publishes events and subscribes to them: `async with EventBus(url, source="fabrication") as bus`.

    Args:
        broker: a URL, `amqp://user:password@host1,host2/%2Ffog` or `memory://` for a broker in this process, or a
            session that others use as well.
        source: the publisher's name, in each event and of the connection.
        events: gets all log events (`EventRetried`, `EventDeadLettered`, `EventGroupFull`, and those of actors);
            without it failures are logged.

    Raises:
        ConfigError: an option is invalid.
    """

    broker: str | Session = MEMORY
    source: str = field(kw_only=True)
    events: Events | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if not self.source:
            raise ConfigError("an event bus needs a source: the name of who publishes")
        if not 0 <= self.dedup_window_s < math.inf:
            raise ConfigError(f"dedup_window_s must be a number of seconds from 0 on, not {self.dedup_window_s}")
        if self.unknown_for_s is None:
            is_embedded = isinstance(self.broker, str) and self.broker.startswith(MEMORY)
            self.unknown_for_s = 0.0 if is_embedded else UNKNOWN_FOR_S
        if not 0 <= self.unknown_for_s <= MAX_DELAY_S:
            raise ConfigError(f"unknown_for_s must be from 0 to {MAX_DELAY_S:.0f} s, not {self.unknown_for_s}")

    def __repr__(self) -> str:
        return f"<EventBus of {self.source}>"

    async def _open(self, stack: AsyncExitStack) -> Session:
        self._numbers = itertools.count(1)
        self._subscriptions: dict[str, Subscription] = {}
        self._store = create_store(self.store, f"{self.source}-events")
        if self._store is not None:
            stack.push_async_callback(close_store, self._store)
        opened = Session.open(
            self.broker, self.source, timeout=self.connect_timeout_s, max_body=self.max_body, events=self.events
        )
        session = await stack.enter_async_context(opened)
        await session.require_exchanges(self.exchange)
        return session

    async def _close(self) -> None:
        if isinstance(self.broker, Session) or self.session.bus.is_open:
            await self.unsubscribe_all()
        # Otherwise subscriptions end with the session, and without a connection none of them drains.

    async def unsubscribe_all(self) -> None:
        """End all subscriptions at the same time; running handlers may finish within 10 s. Groups keep their queues."""

        async def stop(id_: str) -> None:
            with suppress(ActorError):  # it ends with the session
                await self.session.stop(id_)

        ending, self._subscriptions = self._subscriptions, {}
        with anyio.CancelScope(shield=True):
            async with anyio.create_task_group() as drains:
                for id_ in ending:
                    drains.start_soon(stop, id_)

    async def publish(
        self,
        event_type: str,
        data: Any = None,
        *,
        event_id: str | None = None,
        correlation_id: str | None = None,
        timeout: float | None = None,
    ) -> Event[Any]:
        """Publish an event to all subscribers; return when the broker has it, also when there is no subscriber.

        Args:
            event_type: `service.entity.action`.
            data: whatever has a JSON form: a dict, a dataclass, a msgspec `Struct`; `{}` by default.
            event_id: publishes the same event again, after an error that leaves open whether it arrived. Groups drop
                the second one.
            correlation_id: the conversation; by default that of the event or call whose handler publishes this, and
                otherwise the event's own id.
            timeout: seconds; by default `publish_timeout_s`.

        Raises:
            ConfigError: this is no event type.
            WireError: the data has no JSON form.
            BusUnavailable, QueueFull, MessageTooLarge: the broker does not take it.
        """
        check_event_type(event_type)
        id_ = event_id or secrets.token_hex(16)
        wire = EventMessage(
            event_id=id_,
            event_type=event_type,
            timestamp=datetime.now(UTC),
            source=self.source,
            correlation_id=correlation_id or current_correlation() or id_,
            causation_id=causation_id(),
        )
        if data is not None:
            try:
                wire.data = Raw(to_json(data))
            except BAD_VALUE as error:
                raise WireError(f"event {event_type}: its data has no JSON form: {reason(error)}") from error
        timeout = self.publish_timeout_s if timeout is None else timeout
        with sending(wire, self.exchange):
            message = Message(encode(wire), type="event", correlation_id=wire.correlation_id)
            await self.session.publish(self.exchange, event_type, message, mandatory=False, timeout=timeout)
        return Event(
            event_type, data, id_, wire.timestamp, self.source, wire.correlation_id, causation_id=wire.causation_id
        )

    async def subscribe(
        self,
        pattern: str,
        handler: Callable[[Event[T]], Any],
        *,
        group: str | None = None,
        queue: str | None = None,
        data_type: type[T] | None = None,
        retry: RetryPolicy = EVENT_RETRY,
        concurrency: int = 1,
        prefetch: int | None = None,
        timeout: float = HANDLER_S,
    ) -> Subscription:
        """Call a handler for each event whose type fits; return when the broker has the subscription.

        Args:
            pattern: an event type, in which `*` stands for one word and `#` for any number.
            handler: `async`, or a plain function, which runs in a thread. It may be called more than once for an event.
                `Retry(delay)` asks for another call at a time of its own, `Skip` ends the event as handled.
            group: whose events these are. By default they are this process's alone, and it misses those that are
                published while it has no connection.
            queue: reads this queue, which somebody else has declared and bound.
            data_type: the type of the data; by default what the annotation says (`event: Event[PrintStarted]`).
            retry: when a handler that raised is called again. The delays are rounded down to 1, 4, 16 ... seconds.
            concurrency: events that are handled at the same time; with 1 they come in order, except for retries.
            prefetch: events that this process holds, those that it handles included.
            timeout: seconds of one call.

        Raises:
            ConfigError: an argument is invalid.
            SpecError: this bus has the same subscription.
            BusUnavailable, AccessRefused, QueueMissing: the broker does not take it.
        """
        check_pattern(pattern)
        if group is not None:
            check_group(group)
        prefetch = concurrency + EXTRA_PREFETCH if prefetch is None else prefetch
        _check_load(concurrency, prefetch, timeout)
        name = queue or (group_queue(group, pattern) if group is not None else "")
        id_ = name or f"{pattern} {next(self._numbers)}"
        subscription = Subscription(
            bus=self,
            id=id_,
            pattern=pattern,
            group=group,
            queue=name,
            is_ours=queue is None and group is not None,
            handler=handler,
            data_type=data_type,
            retry=retry,
            concurrency=concurrency,
            prefetch=prefetch,
            timeout=timeout,
            seen=Deduplicator(f"event {name}", self.dedup_window_s, self._store if name else None),
        )
        try:
            await self.session.start(child(subscription), timeout=self.connect_timeout_s)
        except SpecError as error:
            raise SpecError(
                f"{self.source} reads {name} already; one event bus reads a queue once", code="duplicate"
            ) from error
        self._subscriptions[id_] = subscription
        return subscription

    async def unsubscribe(self, subscription: Subscription, *, forget: bool = False) -> None:
        """End a subscription; a running handler may finish within 10 s. Does nothing when it has ended before.

        The group's queue stays, and keeps events until a process of the group subscribes again.

        Args:
            forget: deletes the group's queue with all events in it. Retries that this process has published are awaited
                first, up to 20 s: the broker would keep one that returns to no queue until there is one again.

        Raises:
            BusUnavailable, ActorError: it can be repeated, and does what is left.
        """
        if not self._has(subscription):
            return
        with suppress(NoSuchChild):  # it was stopped before
            await self.session.stop(subscription.id)
        if forget and subscription.is_ours:
            rest_s = subscription.stats.retries_until - anyio.current_time()
            if rest_s > 0:
                await anyio.sleep(min(rest_s + 1.0, FORGET_S))
            if self._has(subscription):  # otherwise the group has subscribed again, and the queue is its own
                await self.session.bus.delete(subscription.queue)
        if self._has(subscription):
            del self._subscriptions[subscription.id]

    def _has(self, subscription: Subscription) -> bool:
        return self._subscriptions.get(subscription.id) is subscription

    async def run_forever(self) -> None:
        """Wait until SIGTERM or Ctrl-C, then end all subscriptions and return.

        Groups keep their queues. Running handlers may finish within 10 s, and can still publish. A second signal ends
        the process at once. Other tasks of the program go on: end them when this returns. Where the program has signal
        handlers of its own (as under uvicorn), or the event loop is not in the main thread, cancel this: leaving the
        `async with` drains as well.
        """
        with stop_signal() as stopped:
            await stopped.wait()
            await self._close()


def _check_load(concurrency: int, prefetch: int, timeout: float) -> None:
    """Check that no event waits for so long that the broker takes it back. Raises `ConfigError`."""
    if not 1 <= concurrency <= prefetch <= 10_000:
        raise ConfigError(f"1 <= concurrency <= prefetch <= 10,000 must hold, not {concurrency} and {prefetch}")
    longest_s = timeout * math.ceil(prefetch / concurrency)
    if not 0 < longest_s <= MAX_HOLD_S:
        raise ConfigError(
            f"the last of {prefetch} events may wait {longest_s:g} s with timeout {timeout:g} s and concurrency "
            f"{concurrency}; the broker waits for {MAX_HOLD_S:g} s: take a smaller prefetch or timeout"
        )
