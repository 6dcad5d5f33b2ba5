"""`EventBus`: publish events and subscribe to them by pattern.

For example::

    async with EventBus("amqp://shop@rabbitmq1/%2Ffog", source="fabrication") as bus:
        await bus.subscribe("fabrication.print.#", audit, group="audit")
        await bus.publish("fabrication.print.started", {"job_id": "print_123"})

Publishers do not know about their subscribers, and are affected only if a group's queue stays full. A subscription with
a group uses a durable queue, which keeps events while none of the group's processes is running. Each group receives
every matching event, and its processes share those events. A subscription without a group receives only the events that
are published while it is active.
"""

import itertools
import math
from collections import OrderedDict
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any, Final, TypedDict

import anyio

from fogactors.bus.base import CONNECT_TIMEOUT_S, MAX_BODY, PUBLISH_TIMEOUT_S, Message
from fogactors.core import Events
from fogactors.core.signals import stop_signal
from fogactors.errors import ActorError, ConfigError, NoSuchChild, QueueFull, SpecError, StoreError, StoreUnsupported
from fogactors.features.messaging.deduplicator import Deduplicator
from fogactors.features.messaging.event import (
    Event,
    check_queue_name,
    check_subscription,
    create_event,
    event_of,
    group_queue,
)
from fogactors.features.messaging.groups import RejectionAdvisor
from fogactors.features.messaging.session import Connected, Session
from fogactors.features.messaging.subscriber import child
from fogactors.features.messaging.subscription import Subscription
from fogactors.payloads.client import Payloads
from fogactors.payloads.index import event_holder
from fogactors.store import Store
from fogactors.store.connect import close_store, create_store
from fogactors.store.idempotency import EVENT_PREFIX
from fogactors.tasks.define.retry import MAX_DELAY_S, RetryPolicy
from fogactors.tasks.define.times import UNKNOWN_FOR_S
from fogactors.tasks.run.interception import sending
from fogactors.util.clock import loop_time
from fogactors.util.durations import Duration, convert_durations, to_seconds
from fogactors.util.timings import DEFAULT_TIMINGS
from fogactors.wire.codec import encode
from fogactors.wire.messages import EventMessage
from fogactors.wire.topology import EVENTS, EVENTS_MAX_LENGTH
from fogactors.wire.url import MEMORY

STORE_CHECK_S: Final = 1.0
"""The timeout in seconds for checking the store when the event bus is opened."""
EVENT_RETRY: Final = RetryPolicy(attempts=4, first_s=1.0, factor=4.0, max_s=65_536.0, jitter=False)
"""The default retry policy: retry after 1, 4 and 16 seconds, then dead-letter the event."""
HANDLER_S: Final = 60.0
MAX_HOLD_S: Final = 1500.0
"""The maximum time in seconds that an event may stay unacknowledged, including the time it waits in the process.

This limit must be below the broker's consumer timeout of 1,800 seconds.
"""
EXTRA_PREFETCH: Final = 9
"""The number of events to prefetch in addition to `concurrency`, so that handlers do not wait for the broker."""
MAX_PREFETCH: Final = 10_000
FORGET_S: Final = 20.0
"""The maximum time, in seconds, to wait for pending retries before a consumer group's queue is deleted."""


class SubscribeOptions(TypedDict, total=False):
    """The options that the asynchronous and blocking `EventBus.subscribe` methods share."""

    queue: str | None
    retry: RetryPolicy
    concurrency: int
    prefetch: int | None
    time_limit: Duration


@dataclass(kw_only=True, eq=False, repr=False)
class EventBusOptions:
    """The options that the asynchronous and blocking `EventBus` classes share.

    Attributes:
        exchange: An existing topic exchange for events. Defaults to `events.topic`.
        store: The URL of the store (Redis or `memory://`) in which a group's processes record the events that they have
            handled. Without a store, each process detects only duplicates of events that it handled itself.
        dedup_window_s: Seconds that a subscription remembers handled events in order to drop duplicates. Use 0 to
            disable deduplication. Defaults to 900.
        publish_timeout_s: The timeout for each publish in seconds, including any wait for a connection. Defaults to 10.
        connect_timeout_s: Seconds to wait for the broker when connecting. Defaults to 10.
        max_body: The maximum size of an event message, in bytes. Defaults to 1 MiB.
        max_length: The queue length at which `EventGroupFull` is emitted. It should match `[events] max_length`, which
            sets the limit on the broker. Defaults to 100,000.
        depth_poll_s: Seconds between checks of the queue length. Defaults to 5.
        unknown_for_s: If an event's data does not match the handler, the number of seconds to wait for another process
            in the group to accept the event before dead-lettering it. Defaults to 3,600, or 0 with a `memory://` URL.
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
    """A client that publishes events and subscribes to them.

    Connect with `async with`. The constructor also accepts the keyword arguments in `EventBusOptions`::

        async with EventBus(url, source="fabrication") as bus:
            await bus.subscribe("fabrication.print.#", audit, group="audit")
            await bus.publish("fabrication.print.started", {"job_id": "print_123"})

    Attributes:
        broker: A broker URL, such as `amqp://user:password@host1,host2/%2Ffog`, or an open session to share.
            `memory://` selects an in-process broker.
        source: The publisher's name, which is included in each event and used as the connection name.
        events: The destination for all telemetry events, including `MessageRetried`, `MessageDeadLettered`,
            `EventGroupFull` and actor events. If it is omitted, failures are logged.
        handled: A dictionary in which the bus remembers each group's handled events. Pass the same dictionary to a bus
            that replaces this one, so that it drops the same duplicates.
        store_client: An open store client to use instead of connecting to `store`. It stays open.

    Raises:
        ConfigError: An option is invalid.
    """

    broker: str | Session
    source: str = field(kw_only=True)
    events: Events | None = field(default=None, kw_only=True)
    handled: dict[str, OrderedDict[str, float]] | None = field(default=None, kw_only=True)
    store_client: Store | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        convert_durations(self)
        if not self.source:
            raise ConfigError("source must not be empty; set it to the publisher's name")
        if not 0 <= self.dedup_window_s < math.inf:
            raise ConfigError(f"dedup_window_s must be finite and at least 0, not {self.dedup_window_s}")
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
        timings = self.broker.timings if isinstance(self.broker, Session) else DEFAULT_TIMINGS
        self._store = self.store_client or create_store(self.store, f"{self.source}-events", timings)
        if self._store is not None and self.store_client is None:
            stack.push_async_callback(close_store, self._store)
            try:
                await self._store.check(STORE_CHECK_S, sends_values=True)
            except StoreUnsupported:
                raise
            except StoreError:
                pass  # Other errors must not prevent publishing.

        opened = Session.open(
            self.broker, self.source, timeout=self.connect_timeout_s, max_body=self.max_body, events=self.events
        )
        session = await stack.enter_async_context(opened)
        if self._store is not None and session is not self.broker:
            session.payloads = Payloads(self._store, timings=timings)
        await session.require_exchanges(self.exchange)
        shared_store = None if session.payloads is None else session.payloads.store
        self._advisor = RejectionAdvisor(session.bus, self._store or shared_store)
        return session

    async def _close(self) -> None:
        if isinstance(self.broker, Session) or self.session.bus.is_open:
            await self.unsubscribe_all()
        # If there is no connection, handlers cannot drain, so the subscriptions are left to stop when the session
        # closes.

    async def unsubscribe_all(self) -> None:
        """Stop all subscriptions concurrently.

        Running handlers have 10 seconds to finish. Groups keep their queues.
        """

        async def stop(id_: str) -> None:
            with suppress(ActorError):  # If this fails, the actor is stopped when the session closes.
                await self.session.stop(id_)

        subscriptions = self._subscriptions
        self._subscriptions = {}
        with anyio.CancelScope(shield=True):
            async with anyio.create_task_group() as drains:
                for id_ in subscriptions:
                    drains.start_soon(stop, id_)

    async def publish(
        self,
        event_type: str,
        data: Any = None,
        *,
        event_id: str | None = None,
        correlation_id: str | None = None,
        timeout: Duration | None = None,
    ) -> Event[Any]:
        """Publish an event, and wait for the broker to confirm it. This succeeds even if there are no subscribers.

        Args:
            event_type: The event type, as dot-separated words. The convention is `service.entity.action`.
            data: The JSON-serializable payload, such as a dict, dataclass or msgspec `Struct`. Defaults to `{}`.
            event_id: The event ID, which is random by default. To retry a publish that may have succeeded, pass the
                same ID again so that each group drops the duplicate.
            correlation_id: The ID that related messages share. Defaults to the correlation ID of the event or call that
                is being handled, or otherwise to the new event's ID.
            timeout: The timeout in seconds. Defaults to `publish_timeout_s`.

        Returns:
            The published event.

        Raises:
            ConfigError: The event type is invalid.
            WireError: The data is not JSON serializable.
            BusUnavailable: The broker is unavailable. It may still have received the event.
            QueueFull: The broker rejected the event because a group's queue is full. The other groups have received
                it, so pass the same `event_id` when you retry.
            MessageTooLarge: The message exceeds `max_body` or the broker's size limit.
        """
        wire = create_event(self.source, event_type, data, event_id, correlation_id)
        async with sending(wire, self.exchange):
            await self.publish_message(wire, timeout)
        return event_of(wire, data)

    async def publish_message(self, event: EventMessage, timeout: Duration | None = None) -> None:
        """Upload the payloads of an encoded event and publish it, without running the submit hooks.

        :meta private:
        """
        timeout = self.publish_timeout_s if timeout is None else to_seconds(timeout)
        await self.session.attach(event, "data", event_holder(event.event_id))
        message = Message(encode(event), type="event", correlation_id=event.correlation_id)
        try:
            await self.session.publish(self.exchange, event.event_type, message, mandatory=False, timeout=timeout)
        except QueueFull as error:
            advice = await self._advisor.advice(event.event_type)
            raise QueueFull(f"{error}; {advice}", unsent=error.unsent) from error

    async def subscribe[T](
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
        time_limit: Duration = HANDLER_S,
    ) -> Subscription:
        """Subscribe a handler to the events that match a pattern, and return once the subscription is active.

        The handler may be called more than once for the same event. It can raise `Retry(delay_s)` to choose the retry
        delay, or `Skip` to mark the event as handled.

        Args:
            pattern: The event types to handle. `*` matches one word, and `#` matches any number of words.
            handler: A function that receives an `Event`. A synchronous function runs in a thread.
            group: The consumer group, whose processes share one durable queue. Without a group, the subscription is
                private to this process and misses events that are published while it is disconnected.
            queue: The name of an existing queue to consume instead. It must already be declared and bound.
            data_type: The type of the event's data. Defaults to the type in the handler's annotation, such as
                `Event[PrintStarted]`.
            retry: The retry policy for a handler that raises an exception. Defaults to `EVENT_RETRY`.
            concurrency: The number of events to handle concurrently. With the default of 1, events are handled in
                order, except for retries.
            prefetch: The maximum number of events that this process holds, including those being handled. Defaults to
                `concurrency + 9`, or less if `time_limit` is long.
            time_limit: The time limit for each handler call, in seconds. Defaults to 60.

        Returns:
            The subscription.

        Raises:
            ConfigError: An argument is invalid.
            SpecError: This event bus already consumes the same queue.
            BusUnavailable: The broker is unavailable.
            AccessRefused: The broker user lacks a required permission.
            QueueMissing: `queue` does not exist.
        """
        time_limit = to_seconds(time_limit)
        check_subscription(pattern, group)
        if queue:
            check_queue_name(queue)
        prefetch = checked_prefetch(concurrency, prefetch, time_limit)

        name = queue or ""
        if not name and group is not None:
            name = group_queue(group, pattern)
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
            time_limit=time_limit,
            seen=self._deduplicator(name),
        )

        try:
            await self.session.start(child(subscription, self._store), timeout=self.connect_timeout_s)
        except SpecError as error:
            raise SpecError(
                f"{self.source} is already subscribed to queue {name}; unsubscribe first", code="duplicate"
            ) from error
        self._subscriptions[id_] = subscription
        return subscription

    def _deduplicator(self, queue: str) -> Deduplicator:
        """Create a subscription's record of handled events. Only a durable queue's record is shared."""
        name = EVENT_PREFIX + queue
        if not queue:
            return Deduplicator(name, self.dedup_window_s)
        until = None
        if self.handled is not None:
            until = self.handled.setdefault(queue, OrderedDict())
        return Deduplicator(name, self.dedup_window_s, self._store, until=until)

    async def unsubscribe(self, subscription: Subscription, *, forget: bool = False) -> None:
        """Stop a subscription, if it is still active. Running handlers have 10 seconds to finish.

        By default, the group's queue remains and collects events until a process in the group subscribes again. If this
        method raises an error, you can safely call it again to complete the remaining steps.

        Args:
            subscription: The subscription that `subscribe` returned.
            forget: Whether to delete the group's queue and the events in it. The method first waits up to 20 seconds
                for this process's delayed retries to return to the queue. Otherwise the broker would hold those retries
                until the queue was created again.

        Raises:
            BusUnavailable: The broker is unavailable.
            ActorError: The subscription's actor could not be stopped.
        """
        if not self._has(subscription):
            return
        with suppress(NoSuchChild):  # An earlier call may already have stopped the actor.
            await self.session.stop(subscription.id)
        if forget and subscription.is_ours:
            rest_s = subscription.stats.retries_until - loop_time()
            if rest_s > 0:
                await anyio.sleep(min(rest_s + 1.0, FORGET_S))
            if self._has(subscription):  # Keep the queue if the group has subscribed again in the meantime.
                await self.session.bus.delete(subscription.queue)
        if self._has(subscription):
            del self._subscriptions[subscription.id]

    def _has(self, subscription: Subscription) -> bool:
        return self._subscriptions.get(subscription.id) is subscription

    async def run_forever(self) -> None:
        """Wait for SIGTERM or Ctrl-C, then stop all subscriptions and return.

        Running handlers have 10 seconds to finish and can still publish. Groups keep their queues. A second signal
        terminates the process immediately. The program's other asyncio tasks keep running, so stop them after this
        method returns.

        This method does not receive signals if the program has installed signal handlers, as uvicorn does, or if the
        event loop is not in the main thread. In those cases, cancel it instead. Exiting the `async with` block also
        waits for running handlers.
        """
        with stop_signal() as stopped:
            await stopped.wait()
            await self._close()


def checked_prefetch(concurrency: int, prefetch: int | None, time_limit: float) -> int:
    """Return `prefetch`, or its default. Raise `ConfigError` if an event could be held past the consumer timeout."""
    if not 0 < time_limit <= MAX_HOLD_S:
        raise ConfigError(
            f"an event handler's time_limit must be above 0 and at most {MAX_HOLD_S:g} s, not {time_limit:g}"
        )
    if prefetch is None:
        prefetch = min(concurrency + EXTRA_PREFETCH, concurrency * int(MAX_HOLD_S // time_limit))
    if not 1 <= concurrency <= prefetch <= MAX_PREFETCH:
        raise ConfigError(
            f"expected 1 <= concurrency <= prefetch <= {MAX_PREFETCH:,}, "
            f"got concurrency {concurrency} and prefetch {prefetch}"
        )
    longest_s = time_limit * math.ceil(prefetch / concurrency)
    if longest_s > MAX_HOLD_S:
        raise ConfigError(
            f"with prefetch {prefetch}, time_limit {time_limit:g} s and concurrency {concurrency}, an event could "
            f"be held unacknowledged for {longest_s:g} s, but the limit is {MAX_HOLD_S:g} s; "
            "lower prefetch or time_limit"
        )
    return prefetch
