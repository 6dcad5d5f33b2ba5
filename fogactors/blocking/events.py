"""The event bus without `await`.

with EventBus("amqp://kitty:changeme@localhost:5672/", source="audit-service") as bus:
    bus.subscribe("fabrication.print.#", handle_print_started, group="audit")
    bus.start_consuming()
"""

from __future__ import annotations

import re
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import cached_property
from itertools import count
from typing import Any, Final, Protocol, TypeVar, Unpack

from fogactors.blocking.compat.arguments import also_accepts
from fogactors.blocking.compat.client import MessageQueueClient, check_durable
from fogactors.blocking.facade import Facade, options_of
from fogactors.blocking.program import broker_url, program_name
from fogactors.calls import Function
from fogactors.errors import ConfigError
from fogactors.messaging.event import GROUP_LIMIT, Event, check_pattern, group_queue
from fogactors.messaging.events import EventBus as AsyncEventBus
from fogactors.messaging.events import EventBusOptions, SubscribeOptions
from fogactors.messaging.subscriber import Subscription
from fogactors.wire.topology import Binding, Queue, Topology

PERSISTENT: Final = 2

T = TypeVar("T")


class Properties(Protocol):
    """The part of `pika.BasicProperties` that `publish` uses, for programs that were written for pika."""

    @property
    def delivery_mode(self) -> int | None: ...
    @property
    def correlation_id(self) -> str | None: ...


class BlockingSubscription:
    """What `EventBus.subscribe` returns.

    Attributes:
        queue: its name at the broker; empty without a group.
        stats: counts of this process since it subscribed.
    """

    def __init__(self, bus: EventBus, inner: Subscription) -> None:
        self.pattern, self.group, self.queue, self.stats = inner.pattern, inner.group, inner.queue, inner.stats
        self.inner = inner
        self._bus = bus

    def __repr__(self) -> str:
        return repr(self.inner)

    def unsubscribe(self, *, forget: bool = False) -> None:
        """End the subscription; see `EventBus.unsubscribe`."""
        self._bus.unsubscribe(self, forget=forget)


@also_accepts("url", "source", "exchange", rabbitmq_url="url")
@dataclass(eq=False, repr=False)
class EventBus(Facade[AsyncEventBus], EventBusOptions):
    """Publishes events and subscribes to them: `with EventBus(url, source="fabrication") as bus`, or `bus.connect()`
    and `bus.disconnect()`.

    Args:
        url: `amqp://user:password@host1,host2/%2Ffog`. By default `RABBITMQ_URL`; `RABBITMQ_USER`, `RABBITMQ_PASSWORD`
            and `RABBITMQ_VHOST` complete it.
        source: the publisher's name; by default the program's.

    Raises:
        ConfigError: an option is invalid.
    """

    url: str | None = None
    source: str = ""

    def __post_init__(self) -> None:
        super().__init__()
        self.source = self.source or program_name()
        self._default_group = re.sub(r"[^A-Za-z0-9_-]", "-", self.source)[:GROUP_LIMIT]
        options = options_of(EventBusOptions, self)
        self._bus = AsyncEventBus(broker_url(self.url), source=self.source, **options)
        self._subscriptions: list[BlockingSubscription] = []

    def __repr__(self) -> str:
        return f"EventBus of {self.source}"

    def _create(self) -> AsyncEventBus:
        self._subscriptions = []
        return copy(self._bus)

    @cached_property
    def client(self) -> MessageQueueClient:
        """A low-level client that shares this object's connection."""
        return MessageQueueClient(self.url, owner=self, events_exchange=self.exchange)

    @also_accepts("event_type", "data", "correlation_id")
    def publish(
        self,
        event_type: str,
        data: Any = None,
        *,
        event_id: str | None = None,
        correlation_id: str | None = None,
        timeout: float | None = None,
        properties: Properties | None = None,
    ) -> Event[Any]:
        """Publish an event to all subscribers, as `fogactors.EventBus.publish`. Events are always persistent.

        Args:
            properties: a `pika.BasicProperties`, whose `correlation_id` is used. Its `delivery_mode` may be 2.
        """
        if properties is not None:
            if properties.delivery_mode not in (None, PERSISTENT):
                raise ConfigError(f"events are persistent: delivery_mode is 2, not {properties.delivery_mode}")
            correlation_id = correlation_id or properties.correlation_id
        return self.ask(
            lambda bus: bus.publish(event_type, data, event_id=event_id, correlation_id=correlation_id, timeout=timeout)
        )

    @also_accepts("pattern", "handler", "queue_name", event_pattern="pattern")
    def subscribe(
        self,
        pattern: str,
        handler: Callable[[Event[T]], Any],
        queue_name: str | None = None,
        *,
        group: str | None = "",
        data_type: type[T] | None = None,
        **options: Unpack[SubscribeOptions],
    ) -> BlockingSubscription:
        """Call a handler in a thread for each matching event, starting now. See `fogactors.EventBus.subscribe`.

        Args:
            queue_name: A queue to declare, bind to the pattern and consume. Additional handlers get separate queues,
                named `<queue>:2` and so on, so that each handler receives every event.
            group: By default named after `source`, so that programs with the same source share the events. With `None`,
                the subscription is private to this process and not durable.

        Returns:
            The subscription.

        Raises:
            ConfigError: An argument is invalid, or `queue_name` is combined with `group` or `queue`.
        """
        check_pattern(pattern)
        check_plain(handler)
        if group == "" and options.get("queue") is None:
            group = self._default_group
            active = {each.queue: each for each in self._subscriptions}
            first = queue_name or group_queue(group, pattern)
            if queue_name or first in active:
                names = (first if number == 1 else f"{first}:{number}" for number in count(1))
                queue = next(name for name in names if name not in active or active[name].inner.handler == handler)
                self.client.declare_queue(queue)
                self.client.bind_queue(queue, self.exchange, pattern)
                if queue in active:
                    return active[queue]
                group, options["queue"] = None, queue
        elif queue_name:
            raise ConfigError(f"queue_name={queue_name!r} cannot be combined with group= or queue=")
        inner = self.ask(
            lambda bus: bus.subscribe(pattern, handler, group=group or None, data_type=data_type, **options)
        )
        subscription = BlockingSubscription(self, inner)
        self._subscriptions.append(subscription)
        return subscription

    def unsubscribe(self, subscription: BlockingSubscription, *, forget: bool = False) -> None:
        """End a subscription, as `fogactors.EventBus.unsubscribe`. `forget` deletes the group's queue."""
        self.ask(lambda bus: bus.unsubscribe(subscription.inner, forget=forget))
        if subscription in self._subscriptions:
            self._subscriptions.remove(subscription)

    def declare_queue(self, name: str, durable: bool = True, *, pattern: str = "#") -> None:
        """Declare a queue that gets the events whose type fits, for `subscribe(..., queue=name)`.

        A queue with limits of its own belongs into actors.toml.

        Raises:
            ConfigError: `durable` is false. Queues are replicated, and therefore durable.
        """
        check_durable(name, durable)
        check_pattern(pattern)
        topology = Topology(queues=(Queue(name),), bindings=(Binding(self.exchange, pattern, name),))
        self.ask(lambda bus: bus.session.bus.declare(topology))

    def start_consuming(self, queue_name: str | None = None) -> None:
        """Block until Ctrl-C, SIGTERM, `stop()` or `disconnect()`, while handlers are called.

        Then all subscriptions of this bus end (groups keep their queues), running handlers may finish within 10 s, and
        it returns. The bus can still publish.

        Args:
            queue_name: Consume only this queue. The other queues keep their events.

        Raises:
            ConfigError: There is no subscription, or none to `queue_name`.
            BusUnavailable: the thread of the event loop has ended.
        """
        if queue_name:
            others = [each for each in self._subscriptions if not f"{each.queue}:".startswith(f"{queue_name}:")]
            if others == self._subscriptions:
                raise ConfigError(f"{self!r} has no subscription to queue {queue_name!r}; call subscribe() first")
            for subscription in others:
                subscription.unsubscribe()

        async def check(_: AsyncEventBus) -> None:
            if not self._subscriptions:
                raise ConfigError(f"{self!r}: nothing is subscribed; call subscribe() before start_consuming()")

        async def stop(bus: AsyncEventBus) -> None:
            self._subscriptions = []
            await bus.unsubscribe_all()

        self._serve("start_consuming", check, stop)


def check_plain(handler: Callable[..., Any]) -> None:
    """Check that a handler is a plain function. Raises `ConfigError`."""
    function = Function(handler)
    if function.is_async:
        raise function.definition_error(
            "it is async; handlers here are plain functions: use the classes of `fogactors` for it"
        )
