"""The RabbitMQ bus, which uses one connection for publishing and another for everything else.

During a memory alarm, the broker stops reading from connections that publish, but consumers must still be able to ack.
Infrequent operations (declare, inspect, purge) also use the second connection, each on a separate channel. Using a
client library for these operations would require a third connection. That connection could not declare our exclusive
queues either, because an exclusive queue belongs to the connection that declares it.

The bus does not reconnect. When `wait_lost` returns, the `BusLink` actor that owns the bus fails and is restarted by
its supervisor.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import count
from typing import Any, Final, Literal

import anyio
from pamqp import commands

from fogactors.bus.amqp.connection import BY_CLIENT, AmqpChannel, AmqpConnection, start_timeout
from fogactors.bus.amqp.consumer import AmqpConsumer
from fogactors.bus.amqp.login import connect, connect_any
from fogactors.bus.amqp.publisher import Publish, Publisher, Sender
from fogactors.bus.base import (
    MAX_BODY,
    PUBLISH_TIMEOUT_S,
    BusStats,
    Consumer,
    DeliveryHandler,
    LostHandler,
    Message,
    QueueInfo,
    check_publish,
    fits_property,
)
from fogactors.bus.hosts import parse_hosts
from fogactors.errors import BusError, BusUnavailable, QueueMissing, Unroutable
from fogactors.wire.definitions import policy_definition
from fogactors.wire.topology import Topology

HEARTBEAT_S: Final = 30
"""The heartbeat interval in seconds.

With this value, the event loop can be blocked for 30 s without losing the connection. Heartbeats detect a frozen broker
within 90 s. The kernel detects an unreachable host within 7 s.
"""
CLOSE_S: Final = 1.0
"""How long to wait for the broker to confirm that a connection is closed.

`BusLink` allows a total of 3 s for closing the bus.
"""
DECLARE_TIMEOUT_S: Final = 60.0
"""The timeout for declaring one queue, exchange or binding. A majority of the nodes must store each declaration."""
SENDING_MAX: Final = 1000
"""The maximum number of messages that `send` buffers while waiting for the broker. Additional messages are dropped."""
FIRST_CONFIRM_S: Final = 5.0
"""The timeout for the first publisher confirm on a new connection.

The timeout is long enough for a queue to elect a leader.
"""


class AmqpBus:
    """An asyncio implementation of `fogactors.bus.base.Bus` for RabbitMQ. `url` may list several cluster hosts."""

    def __init__(
        self,
        url: str,
        *,
        name: str = "",
        max_body: int = MAX_BODY,
        max_payload: int | None = None,
        heartbeat_s: int = HEARTBEAT_S,
    ) -> None:
        self.name = name or f"fogactors-{secrets.token_hex(4)}"
        self.stats = BusStats()
        self._hosts = parse_hosts(url)
        self.user = self._hosts.user
        self._max_body = max_body
        self._max_payload = max_payload
        self._heartbeat_s = heartbeat_s
        self._rng = random.Random()  # noqa: S311 - only shuffles the hosts
        self._last_good: int | None = None
        self._lost_host: int | None = None
        self._publishing: AmqpConnection | None = None
        self._consuming: AmqpConnection | None = None
        self._publisher: Publisher | None = None
        self._sender: Sender | None = None
        self._publisher_lock = anyio.Lock()
        self._message_ids = (f"{prefix}-{number:x}" for prefix in [secrets.token_hex(8)] for number in count(1))
        self._opening: set[anyio.CancelScope] = set()
        self._open_lock = anyio.Lock()
        self._opened = anyio.Event()
        self._lost = anyio.Event()
        self._reason = "never connected"
        self.version: tuple[int, int] = (0, 0)
        self._awaits_first_confirm = False
        self._dropped_unresponsive = False
        self._sending: set[asyncio.Task[None]] = set()

    # -- connections

    @property
    def is_open(self) -> bool:
        return self._publishing is not None and not self._lost.is_set()

    @property
    def is_blocked(self) -> bool:
        return self._publishing is not None and self._publishing.is_blocked

    async def open(self, timeout: float = 10.0) -> None:
        """Connect to one of the hosts, in the order given by `Hosts.order`.

        Raises `AccessRefused` only if every host rejects the login. A single rejection is not conclusive, because a
        node that has just lost its data has no user accounts, while the other nodes still have them.
        """
        deadline = anyio.current_time() + timeout
        with anyio.CancelScope() as scope:
            self._opening.add(scope)
            try:
                async with self._open_lock:
                    if self.is_open:
                        return
                    await self._disconnect("replaced by a new connection")
                    await self._open_any(deadline)
            finally:
                self._opening.discard(scope)
        if scope.cancelled_caught:
            raise BusUnavailable("the client was closed while connecting")

    async def _open_any(self, deadline: float) -> None:
        order = self._hosts.order(self._last_good, self._rng, lost=self._lost_host)
        await connect_any(self._hosts, order, deadline, self._open_host)
        self.stats.connections += 1
        opened, self._opened = self._opened, anyio.Event()
        opened.set()

    async def _open_host(self, index: int, timeout: float) -> None:
        deadline = anyio.current_time() + timeout
        pair: list[AmqpConnection] = []
        try:
            for purpose in ("publish", "consume"):
                name, rest = f"{self.name} ({purpose})", max(0.0, deadline - anyio.current_time())
                pair.append(await connect(self._hosts, index, name, heartbeat_s=self._heartbeat_s, timeout=rest))
            if (reason := pair[0].close_reason) is not None:
                raise reason.error(pair[0].control.purpose)
        except BaseException:
            for connection in pair:
                connection.abort(BY_CLIENT.text)
            raise
        self._publishing, self._consuming = pair
        self.version = pair[0].version
        self._awaits_first_confirm = self._lost_host is not None
        self._last_good, self._lost_host = index, None
        self._lost = anyio.Event()
        for connection in pair:
            connection.on_closed = self._on_lost

    def _on_lost(self, reason: str) -> None:
        """Close both connections when one of them is lost."""
        if self._lost.is_set() or self._publishing is None or self._consuming is None:
            return
        self._reason = reason
        self._lost_host = self._last_good
        self._lost.set()
        self._publishing.abort(reason)
        self._consuming.abort(reason)

    async def wait_open(self) -> None:
        while not self.is_open:
            await self._opened.wait()

    async def wait_lost(self) -> str:
        if self._publishing is not None:
            await self._lost.wait()
        return self._reason

    async def close(self) -> None:
        """Disconnect from the broker. Pending calls to `publish` or `open` raise `BusUnavailable`."""
        for scope in self._opening:
            scope.cancel()
        async with self._open_lock:
            await self._disconnect(BY_CLIENT.text)

    async def _disconnect(self, reason: str) -> None:
        if self._publishing is not None and self._publishing.has_confirmed:
            self._dropped_unresponsive = False
        connections = [each for each in (self._publishing, self._consuming) if each is not None]
        self._publishing = self._consuming = self._publisher = self._sender = None
        if connections and not self._lost.is_set():
            self._reason = reason
            self._lost.set()
        for connection in connections:
            connection.start_closing(reason)
        try:
            if connections:
                await asyncio.wait([connection.closed for connection in connections], timeout=CLOSE_S)
        finally:
            for connection in connections:
                connection.abort(reason)

    # -- publishing

    async def publish(
        self, exchange: str, key: str, message: Message, *, mandatory: bool = True, timeout: float = PUBLISH_TIMEOUT_S
    ) -> None:
        check_publish(exchange, key, message, self._max_body, self._max_payload)
        message_id = message.message_id or next(self._message_ids)
        due = asyncio.get_running_loop().time() + timeout
        pending = Publish(exchange, key, message, message_id, mandatory, due)
        try:
            while True:
                publisher = self._publisher
                if publisher is None or publisher.close_reason is not None:
                    publisher = await self._open_publisher(pending)
                if await publisher.publish(pending):
                    break
        except TimeoutError:
            raise pending.unavailable(f"{self._timeout_reason(pending)} within {round(timeout, 2):g} s") from None
        self.stats.published += 1

    def send(self, exchange: str, key: str, message: Message) -> None:
        sender = self._sender
        fits = exchange and len(message.body) <= self._max_body and fits_property(key)
        if not fits:
            return
        if sender and sender.send_nowait(exchange, key, message, message.message_id or next(self._message_ids)):
            self.stats.published += 1
        elif len(self._sending) < SENDING_MAX:
            sending = asyncio.get_running_loop().create_task(self._publish_best_effort(exchange, key, message))
            self._sending.add(sending)
            sending.add_done_callback(self._sending.discard)

    async def _publish_best_effort(self, exchange: str, key: str, message: Message) -> None:
        with suppress(BusError):
            await self.publish(exchange, key, message, mandatory=False)
            if self._publishing is not None and (self._sender is None or self._sender.close_reason is not None):
                self._sender = Sender(self._publishing)
                await self._sender.open()

    def _timeout_reason(self, pending: Publish) -> str:
        if not self.is_open:
            return "there was no connection to the broker"
        if self.is_blocked:
            return "the broker has a memory or disk alarm and accepted no messages"
        return "the broker did not confirm the message" if pending.sent else "the message could not be sent"

    async def _open_publisher(self, pending: Publish) -> Publisher:
        """Wait for a connection and return the publishing channel.

        The channel is opened on the first publish and after a channel error. Raises `TimeoutError` at the deadline.
        """
        rest = pending.due - anyio.current_time()
        with anyio.fail_after(rest):
            await self.wait_open()
            if self._awaits_first_confirm:
                self._awaits_first_confirm = False
                self._require_first_confirm()
            async with self._publisher_lock:
                publisher, connection = self._publisher, self._publishing
                if publisher is not None and publisher.close_reason is None:
                    return publisher
                if connection is None:
                    raise pending.unavailable(f"the connection was lost: {self._reason}")
                publisher = Publisher(connection)
                try:
                    await publisher.open(rest)
                except BusUnavailable as error:
                    raise pending.unavailable(str(error)) from error
                except BaseException:
                    publisher.start_closing()
                    raise
                self._publisher = publisher
                return publisher

    def _require_first_confirm(self) -> None:
        """Abort a newly reopened connection unless the broker confirms a message within `FIRST_CONFIRM_S` seconds.

        While queues are electing new leaders after a node failure, a broker may accept a connection but not read from
        it. The stall lasts until the broker marks the failed node as down, which takes up to 14 s. Reconnecting avoids
        this wait, because a newer connection is served immediately. If the newer connection is also unresponsive, the
        problem has a different cause, so that connection is not aborted.
        """
        connection = self._publishing

        def check_confirmed() -> None:
            if connection and not (connection.has_confirmed or connection.is_blocked or connection.close_reason):
                self._dropped_unresponsive = True
                connection.abort(f"the broker did not confirm any message within {FIRST_CONFIRM_S:g} s")

        if not self._dropped_unresponsive:
            start_timeout(asyncio.get_running_loop().time() + FIRST_CONFIRM_S, check_confirmed)

    # -- consuming

    async def consume(
        self,
        queue: str,
        on_delivery: DeliveryHandler,
        *,
        prefetch: int,
        priority: int = 0,
        on_lost: LostHandler | None = None,
        offset: int | Literal["first", "next"] | None = None,
    ) -> Consumer:
        consumer = AmqpConsumer(self._connected(f"consume from {queue}"), queue, on_delivery, on_lost, self.stats)
        try:
            with _written(consumer.purpose):
                await consumer.start(prefetch, priority, offset)
        except BaseException:
            consumer.start_closing()
            raise
        return consumer

    def _connected(self, purpose: str) -> AmqpConnection:
        if self._consuming is None or self._consuming.close_reason is not None:
            raise BusUnavailable(f"{purpose}: not connected")
        return self._consuming

    # -- queues

    @asynccontextmanager
    async def _channel(self, purpose: str) -> AsyncGenerator[AmqpChannel]:
        channel = AmqpChannel(self._connected(purpose), purpose)
        try:
            with _written(purpose):
                await channel.open()
                yield channel
        finally:
            channel.start_closing()

    async def inspect(self, queue: str) -> QueueInfo:
        async with self._channel(f"inspect {queue}") as channel:
            reply = await channel.call(commands.Queue.Declare(queue=queue, passive=True))
            return QueueInfo(queue, reply.message_count, reply.consumer_count)

    async def purge(self, queue: str) -> int:
        async with self._channel(f"purge {queue}") as channel:
            return (await channel.call(commands.Queue.Purge(queue=queue))).message_count

    async def delete(self, queue: str) -> None:
        async with self._channel(f"delete {queue}") as channel:
            await channel.call(commands.Queue.Delete(queue=queue))

    async def declare(self, topology: Topology, *, policies_as_arguments: bool = False) -> None:
        """Declare exchanges, queues and bindings. Call `Management.apply_policies` first to set the queue policies."""
        async with self._channel("declare the topology") as channel:
            for exchange in topology.exchanges:
                declare = commands.Exchange.Declare(exchange=exchange.name, exchange_type=exchange.type, durable=True)
                await channel.call(declare, DECLARE_TIMEOUT_S)
            for queue in topology.queues:
                arguments: dict[str, Any] = {"x-queue-type": queue.type}
                if policies_as_arguments:
                    arguments |= {f"x-{key}": value for key, value in policy_definition(queue).items()}
                await channel.call(
                    commands.Queue.Declare(0, queue.name, durable=True, arguments=arguments), DECLARE_TIMEOUT_S
                )
            for binding, key, arguments in topology.amqp_bindings():
                bind = commands.Exchange.Bind if binding.to_exchange else commands.Queue.Bind
                await channel.call(
                    bind(0, binding.queue, binding.exchange, key, arguments=arguments), DECLARE_TIMEOUT_S
                )

    async def check(self, topology: Topology) -> list[str]:
        missing: list[str] = []
        for exchange in topology.exchanges:
            try:
                async with self._channel(f"check {exchange.name}") as channel:
                    await channel.call(commands.Exchange.Declare(exchange=exchange.name, passive=True))
            except QueueMissing:
                missing.append(f"exchange {exchange.name} is missing")
        for queue in topology.queues:
            try:
                await self.inspect(queue.name)
            except QueueMissing:
                missing.append(f"queue {queue.name} is missing")
        return missing

    async def open_exclusive(
        self, name: str, bindings: tuple[tuple[str, str], ...], *, max_length: int | None = None
    ) -> str:
        arguments: dict[str, Any] = {}
        if max_length is not None:
            arguments = {"x-max-length": max_length, "x-overflow": "drop-head"}
        async with self._channel(f"open the exclusive queue {name}") as channel:
            queue = (await channel.call(commands.Queue.Declare(queue=name, exclusive=True, arguments=arguments))).queue
            for exchange, key in bindings:
                await channel.call(commands.Queue.Bind(queue=queue, exchange=exchange, routing_key=key))
            return queue


@contextmanager
def _written(purpose: str) -> Generator[None]:
    """Raise `Unroutable` if pamqp rejects a name because it is too long or contains invalid characters."""
    try:
        yield
    except ValueError as error:
        raise Unroutable(f"{purpose}: cannot be encoded as AMQP: {error}") from error
