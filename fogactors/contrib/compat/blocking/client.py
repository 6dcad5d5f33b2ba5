"""`MessageQueueClient`: direct access to exchanges and queues, with pika-style consumer callbacks."""

from __future__ import annotations

import json
import queue as queues
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import count
from queue import Empty
from types import SimpleNamespace
from typing import Any, Final, Self, TypeVar

from msgspec import Raw

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.bus.consuming import ConsumerActor
from fogactors.contrib.compat.blocking.program import broker_url, program_name
from fogactors.contrib.compat.taskqueue import TASK_RETRY, check_task_type
from fogactors.core import ChildSpec
from fogactors.core.signals import stopped_by_signals
from fogactors.errors import ConfigError, FogError, QueueMissing, Unroutable, UsageError
from fogactors.features.messaging.event import check_event_type
from fogactors.features.messaging.session import Session
from fogactors.service.blocking.facade import POLL_S, Facade
from fogactors.service.blocking.loop import check_can_consume
from fogactors.tasks.interception import sending
from fogactors.util.clock import utc_now
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.entropy import random_hex, random_uuid
from fogactors.wire import messages
from fogactors.wire.codec import encode
from fogactors.wire.definitions import policy_from_arguments
from fogactors.wire.topology import EVENTS, TASK_QUEUES, Binding, Exchange, ExchangeType, Queue, Topology
from fogactors.wire.work import priority_of, work_delay_queue, work_queue, work_topology

T = TypeVar("T")

_BY_QUEUE_NAME: Final = Exchange("queues.direct", "direct")
"""The exchange that routes each message to the queue named by its routing key.

It replaces the AMQP default exchange. Access to the default exchange is denied because it would allow publishing to
every queue.
"""
_PROPERTIES: Final = ("content_type", "correlation_id", "message_id", "priority", "reply_to", "type")
"""The properties that have the same name and type in pika, `Message` and `Delivery`."""


class MessageQueueClient:
    """A blocking client for declaring arbitrary exchanges and queues, and for publishing and consuming messages.

    It connects on first use and reconnects automatically. Methods raise `BusUnavailable` if the broker is unavailable,
    and `AccessRefused` if the user lacks a permission.

    Args:
        url: The broker URL. It has the same defaults as in `EventBus`.
        connection_name: The connection name displayed by the broker. Defaults to the program's name.
        heartbeat: Ignored. A background thread sends heartbeats, even while a callback blocks.
        blocked_connection_timeout: The timeout for each publish, in seconds. Defaults to 300.
        owner: Another blocking object whose connection this client should share. By default, the client opens a new
            connection.
        events_exchange: The exchange for `publish_event`. Defaults to `events.topic`.
    """

    def __init__(
        self,
        url: str | None = None,
        connection_name: str | None = None,
        heartbeat: int = 60,
        blocked_connection_timeout: Duration = 300,
        *,
        owner: Facade[Any] | None = None,
        events_exchange: str = EVENTS,
    ) -> None:
        self.url = broker_url(url)
        self.connection_name = connection_name or program_name()
        self.heartbeat = heartbeat
        self.blocked_connection_timeout = to_seconds(blocked_connection_timeout)
        self._owner: Facade[Any] = owner or _Connection(self.url, self.connection_name)
        self._events_exchange = events_exchange
        self._tags = count(1)
        self._unsettled: dict[int, tuple[PikaChannel, Delivery]] = {}

    def connect(self) -> None:
        """Connect to the broker, unless already connected."""
        self._owner.connect()

    def disconnect(self) -> None:
        """Close the connection. The broker requeues unacknowledged messages."""
        self._owner.disconnect()

    @property
    def is_connected(self) -> bool:
        """Whether the client is connected or reconnecting."""
        return self._owner.is_connected

    def __enter__(self) -> Self:
        self.connect()
        return self

    def __exit__(self, *_: object) -> None:
        self.disconnect()

    def _call(self, function: Callable[[Session], Awaitable[T]]) -> T:
        return self._owner.ask(lambda inner: function(inner if isinstance(inner, Session) else inner.session))

    # -- exchanges and queues

    def declare_exchange(self, exchange_name: str, exchange_type: ExchangeType = "topic", durable: bool = True) -> None:
        """Declare a `direct`, `topic` or `fanout` exchange.

        Args:
            exchange_name: The exchange name.
            exchange_type: The exchange type. Defaults to `topic`.
            durable: Must be true.

        Raises:
            ConfigError: The type is unsupported, or `durable` is false.
            TopologyMismatch: The exchange exists with a different type.
        """
        if not durable or exchange_type not in ("direct", "topic", "fanout"):
            raise ConfigError(f"exchange {exchange_name!r} must be durable and of type direct, topic or fanout")
        self._declare(Topology(exchanges=(Exchange(exchange_name, exchange_type),)))

    def declare_queue(self, queue_name: str, durable: bool = True, arguments: Mapping[str, Any] | None = None) -> None:
        """Declare a quorum queue.

        Args:
            queue_name: The queue name.
            durable: Must be true, because replicated queues are always durable.
            arguments: Limits and dead-letter settings, such as `x-max-length`. If no arguments are given and the queue
                already exists, it is used regardless of its type.

        Raises:
            ConfigError: An argument is unsupported, or `durable` is false.
            TopologyMismatch: The queue exists in RabbitMQ with different arguments.
        """
        check_durable(queue_name, durable)
        try:
            topology = Topology(queues=(Queue(queue_name, policy=policy_from_arguments(arguments or {})),))
        except (NotImplementedError, ValueError) as error:
            raise ConfigError(
                f"cannot declare queue {queue_name!r} because an argument is unsupported or invalid: {error}"
            ) from None
        if arguments or not self._exists(queue_name):
            self._call(lambda session: session.bus.declare(topology, policies_as_arguments=True))

    def bind_queue(self, queue_name: str, exchange_name: str, routing_key: str = "") -> None:
        """Bind a queue to an exchange.

        Args:
            queue_name: The queue name.
            exchange_name: The exchange name.
            routing_key: The routing key or topic pattern to bind. Empty by default.

        Raises:
            BusError: The queue or the exchange does not exist.
        """
        self._declare(Topology(bindings=(Binding(exchange_name, routing_key, queue_name),)))

    def get_queue_size(self, queue_name: str) -> int:
        """Count the messages that are ready for delivery.

        Args:
            queue_name: The name of a queue or a `TaskQueue`.

        Returns:
            The number of ready messages. For a `TaskQueue`, this is the total for all priorities.

        Raises:
            QueueMissing: The queue does not exist.
        """
        return sum(info.ready for info in self._for_each_queue(queue_name, lambda bus, name: bus.inspect(name)))

    def purge_queue(self, queue_name: str) -> None:
        """Delete the messages that are ready for delivery.

        Args:
            queue_name: The name of a queue or a `TaskQueue`.

        Raises:
            QueueMissing: The queue does not exist.
        """
        self._for_each_queue(queue_name, lambda bus, name: bus.purge(name))

    def _declare(self, topology: Topology) -> None:
        self._call(lambda session: session.bus.declare(topology))

    def _exists(self, queue: str) -> bool:
        return not self._call(lambda session: session.bus.check(Topology(queues=(Queue(queue),))))

    def _task_queues(self, name: str) -> dict[messages.Priority, str]:
        """Return the broker queues of the `TaskQueue` called `name`, keyed by priority.

        The mapping is empty if no `TaskQueue` has this name.

        A `TaskQueue` is detected by checking whether its delay queue exists.
        """
        for declared in (False, True):
            if self._exists(work_delay_queue(work_queue(name, declared=declared))):
                has_priorities = self._exists(work_queue(name, "high", declared=declared))
                return {
                    each: work_queue(name, each if has_priorities else "normal", declared=declared)
                    for each in messages.PRIORITIES
                }
        return {}

    def _for_each_queue(self, name: str, action: Callable[[Bus, str], Awaitable[T]]) -> list[T]:
        queues = set(self._task_queues(name).values()) or {name}
        return [self._call(lambda session, queue=queue: action(session.bus, queue)) for queue in queues]

    # -- publishing

    def publish(
        self, exchange: str, routing_key: str, message: Any, properties: object = None, mandatory: bool = False
    ) -> None:
        """Publish a message and wait for the broker's confirmation.

        Args:
            exchange: The exchange name. If it is empty, the message goes to the existing queue named `routing_key`.
            routing_key: The routing key.
            message: A value to encode as JSON, or the body as bytes.
            properties: An optional `pika.BasicProperties`.
            mandatory: Whether to raise `Unroutable` if no queue receives the message. Defaults to false.

        Raises:
            ConfigError: A property is unsupported.
            QueueFull, MessageTooLarge: The message was rejected.
        """
        body = message if isinstance(message, bytes) else _to_json(message)
        self._publish(exchange, routing_key, _message(body, properties), mandatory=mandatory)

    def publish_event(self, routing_key: str, event_data: Any, event_type: str | None = None) -> None:
        """Publish an event to the `EventBus` subscribers whose patterns match `routing_key`.

        Args:
            routing_key: The key that is matched against the subscribers' patterns.
            event_data: The JSON-serializable payload.
            event_type: The event type that handlers see. Defaults to the routing key.

        Raises:
            ConfigError: The event type is invalid.
        """
        event = messages.EventMessage(
            event_id=random_uuid(),
            event_type=event_type or routing_key,
            timestamp=utc_now(),
            source=self.connection_name,
            data=Raw(_to_json(event_data)),
        )
        check_event_type(event.event_type)
        with sending(event, self._events_exchange):
            self._publish(self._events_exchange, routing_key, Message(encode(event), type="event"), mandatory=False)

    def publish_task(self, queue_name: str, task_data: Any, task_type: str | None = None, priority: int = 5) -> str:
        """Submit a task to a `TaskQueue` or a plain queue. Plain queues receive the `Task.from_dict` format.

        Args:
            queue_name: The name of a queue or a `TaskQueue`. If neither exists, a `TaskQueue` is created.
            task_data: The JSON-serializable payload.
            task_type: The task type, which selects the handler. Defaults to the queue name.
            priority: The priority, from 0 to 10. Tasks with a higher priority start first. Defaults to 5.

        Returns:
            The task ID.

        Raises:
            ConfigError: The type or the priority is invalid.
            QueueFull, MessageTooLarge: The task was rejected.
        """
        task = messages.TaskMessage(
            id=random_uuid(),
            name=task_type or queue_name,
            args=Raw(_to_json(task_data)),
            priority=priority_of(priority),
            level=priority,
            max_attempts=TASK_RETRY.attempts,
            created=utc_now(),
        )
        check_task_type(task.name)
        with sending(task, queue_name):
            self._publish_task(queue_name, task, task_data, priority)
        return task.id

    def _publish_task(self, queue_name: str, task: messages.TaskMessage, task_data: Any, priority: int) -> None:
        message = Message(encode(task), type="task", priority=priority)
        if queues := self._task_queues(queue_name):
            self._publish("", queues[task.priority], message)
        elif self._exists(queue_name):
            body = {
                "task_id": task.id,
                "task_type": task.name,
                "timestamp": task.created.timestamp(),
                "data": task_data,
            }
            self._publish("", queue_name, Message(_to_json(body), priority=priority))
        else:
            self._declare(work_topology(queue_name))
            self._publish(TASK_QUEUES, work_queue(queue_name, task.priority), message)

    def _publish(self, exchange: str, key: str, message: Message, *, mandatory: bool = True) -> None:
        if exchange:
            timeout = self.blocked_connection_timeout
            self._call(lambda session: session.publish(exchange, key, message, mandatory=mandatory, timeout=timeout))
            return
        try:
            self._publish(_BY_QUEUE_NAME.name, key, message)
        except Unroutable:
            if not self._exists(key):
                raise QueueMissing(f"cannot publish to queue {key!r}: it does not exist") from None
            self._declare(Topology(exchanges=(_BY_QUEUE_NAME,), bindings=(Binding(_BY_QUEUE_NAME.name, key, key),)))
            self._publish(_BY_QUEUE_NAME.name, key, message)

    # -- consuming

    def consume(
        self,
        queue_name: str,
        callback: Callable[[PikaChannel, Any, Any, bytes], object],
        auto_ack: bool = False,
        prefetch_count: int = 1,
    ) -> None:
        """Consume a queue until Ctrl-C, SIGTERM, `disconnect()` or `channel.stop_consuming()`.

        Unacknowledged messages are requeued when this method returns or raises.

        Args:
            queue_name: The queue name.
            callback: A function that is called in this thread as `callback(channel, method, properties, body)`. Its
                exceptions propagate to the caller.
            auto_ack: Whether to acknowledge each message before its callback runs. Defaults to false.
            prefetch_count: The maximum number of unacknowledged messages. Defaults to 1.

        Raises:
            ConfigError: `prefetch_count` is out of range.
            QueueMissing: The queue does not exist.
        """
        if not 1 <= prefetch_count <= 65_535:
            raise ConfigError(f"prefetch_count must be from 1 to 65535, not {prefetch_count}")
        check_can_consume("consume")
        channel = PikaChannel(self)
        actor_id = f"consumer-{random_hex(16)}"
        inbox: queues.SimpleQueue[Delivery] = queues.SimpleQueue()  # gevent may replace this class after the import.

        async def start(session: Session) -> None:
            spec = ChildSpec(id=actor_id, factory=lambda: _Consumer(session.bus, queue_name, prefetch_count, inbox))
            await session.start(spec)

        with stopped_by_signals(lambda _: channel.stop_consuming()):
            self._call(start)
            try:
                while channel.is_consuming and self.is_connected:
                    try:
                        delivery = inbox.get(timeout=POLL_S)
                    except Empty:
                        continue
                    tag = next(self._tags)
                    self._unsettled[tag] = channel, delivery
                    if auto_ack:
                        self.ack(tag)
                    method = _view(delivery, "exchange", "routing_key", "redelivered", delivery_tag=tag)
                    callback(channel, method, _view(delivery, *_PROPERTIES), delivery.body)
            finally:
                for tag, (receiver, _) in self._unsettled.copy().items():
                    if receiver is channel:
                        self._unsettled.pop(tag, None)
                with suppress(FogError):  # After a disconnect, the consumer has already stopped.
                    self._call(lambda session: session.stop(actor_id))

    def ack(self, delivery_tag: int) -> None:
        """Acknowledge a message.

        Args:
            delivery_tag: The `method.delivery_tag` that the `consume` callback received.

        Raises:
            UsageError: The tag is unknown, or the message is already settled.
        """
        delivery = self._take(delivery_tag)
        self._call(lambda _: delivery.ack())

    def nack(self, delivery_tag: int, requeue: bool = True) -> None:
        """Requeue or dead-letter a message.

        Args:
            delivery_tag: The `method.delivery_tag` that the `consume` callback received.
            requeue: Whether to requeue the message instead of dead-lettering it. Defaults to true.

        Raises:
            UsageError: The tag is unknown, or the message is already settled.
        """
        delivery = self._take(delivery_tag)
        self._call(lambda _: delivery.requeue() if requeue else delivery.reject())

    def _take(self, tag: int) -> Delivery:
        try:
            return self._unsettled.pop(tag)[1]
        except KeyError:
            raise UsageError(
                f"delivery tag {tag} is unknown, or its message was already acknowledged or rejected"
            ) from None


@dataclass(eq=False)
class PikaChannel:
    """The subset of pika's channel that is available to a `consume` callback."""

    _client: MessageQueueClient
    is_consuming: bool = True

    def basic_ack(self, delivery_tag: int) -> None:
        """Acknowledge a message."""
        self._client.ack(delivery_tag)

    def basic_reject(self, delivery_tag: int, requeue: bool = True) -> None:
        """Requeue or dead-letter a message."""
        self._client.nack(delivery_tag, requeue)

    def basic_nack(self, delivery_tag: int, *, requeue: bool = True) -> None:
        """Requeue or dead-letter a message. pika's `multiple` parameter is not supported."""
        self._client.nack(delivery_tag, requeue)

    def basic_publish(
        self, exchange: str, routing_key: str, body: bytes | str, properties: object = None, mandatory: bool = False
    ) -> None:
        """Publish an encoded body; see `MessageQueueClient.publish`."""
        encoded = body.encode() if isinstance(body, str) else body
        self._client.publish(exchange, routing_key, encoded, properties, mandatory)

    def stop_consuming(self) -> None:
        """Make `consume` return after the current callback finishes."""
        self.is_consuming = False


class ClientMixin(Facade[T]):
    """A base class that adds the `client` attribute, for compatibility with the older messaging library."""

    url: str | None

    @cached_property
    def client(self) -> MessageQueueClient:
        """A low-level client that shares this object's connection."""
        return MessageQueueClient(self.url, owner=self)


class _Connection(Facade[Session]):
    """The broker connection used by a standalone `MessageQueueClient`."""

    def __init__(self, url: str, name: str) -> None:
        super().__init__()
        self._url = url
        self._name = name

    def __repr__(self) -> str:
        return f"MessageQueueClient {self._name}"

    def _create(self) -> AbstractAsyncContextManager[Session]:
        return Session.open(self._url, self._name)


class _Consumer(ConsumerActor):
    """An actor that passes deliveries to the thread that called `consume`. It is restarted after a reconnect."""

    def __init__(self, bus: Bus, queue: str, prefetch: int, inbox: queues.SimpleQueue[Delivery]) -> None:
        super().__init__(bus)
        self._queue = queue
        self._prefetch = prefetch
        self._inbox = inbox

    async def on_start(self) -> None:
        with suppress(Empty):  # Discard messages prefetched on the previous connection. The broker redelivers them.
            while True:
                self._inbox.get_nowait()
        await self.consume(self._queue, self._inbox.put, self._prefetch)


def check_durable(name: str, durable: bool) -> None:
    """Raise `ConfigError` unless the queue has a name and is durable."""
    if not name or not durable:
        raise ConfigError(
            f"cannot declare queue {name!r}: replicated queues require a name and durable=True; "
            "for a temporary event subscription, use subscribe(..., group=None)"
        )


def _to_json(value: Any) -> bytes:
    return json.dumps(value, allow_nan=False).encode()


def _view(delivery: Delivery, *names: str, **extra: object) -> SimpleNamespace:
    return SimpleNamespace(**{name: getattr(delivery, name) for name in names}, **extra)


def _message(body: bytes, properties: object) -> Message:
    """Create a message from a body and `pika.BasicProperties`. Unsupported properties raise `ConfigError`."""
    given = {name: value for name, value in vars(properties).items() if value is not None} if properties else {}
    persistent = given.pop("delivery_mode", None) != 1
    expiration_ms = given.pop("expiration", None)
    if unsupported := sorted(given.keys() - _PROPERTIES):
        raise ConfigError(f"unsupported message properties: {', '.join(unsupported)}; move their values into the body")
    expiration = None if expiration_ms is None else int(expiration_ms) / 1000
    return Message(body, persistent=persistent, expiration=expiration, **given)
