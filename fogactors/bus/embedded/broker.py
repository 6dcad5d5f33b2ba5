"""The embedded broker: exchanges, queues and connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from itertools import count
from typing import Any, Literal, Self

import anyio

from fogactors.bus.base import BusStats, DeliveryHandler, LostHandler, Message
from fogactors.bus.embedded.channel import MemoryConnection, MemoryConsumer, MemoryDelivery, StoredMessage
from fogactors.bus.embedded.faults import Faults
from fogactors.bus.embedded.idle import IdleSkipper
from fogactors.bus.embedded.log import Part, QueueLog
from fogactors.bus.embedded.queue import MemoryQueue, PendingDeadLetter, Pump, QueueDepth, is_cycle
from fogactors.bus.embedded.routing import Router
from fogactors.bus.embedded.stream import MemoryStream
from fogactors.core.owner import OwnedTaskGroup
from fogactors.core.timers import Timers
from fogactors.errors import (
    AccessRefused,
    BusError,
    BusUnavailable,
    QueueFull,
    QueueMissing,
    TopologyMismatch,
    Unroutable,
)
from fogactors.journal import Journal, SavedMessage
from fogactors.wire.topology import RPC_PREFIX, Binding, Exchange, Policy, Queue, QueueFamily, Topology


def _loop_time() -> float:
    """Return the event loop's time. On asyncio also in callbacks, where anyio may not know which library runs."""
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return anyio.current_time()


class MemoryBroker:
    """A broker in this process that behaves like RabbitMQ 4.3, as far as the system's topology needs it.

    ```python
    async with MemoryBroker().running() as broker:
        broker.declare(fog_topology())
        bus = MemoryBus(broker)
        await bus.open()
    ```

    Messages are routed and delivered within the call that publishes them. Only expiry and the retries of refused dead
    letters need the background tasks of `running`.

    Args:
        clock: returns seconds; by default the event loop's time.
        skip: called when the broker is idle, with the seconds until the next delayed message, so that a test's clock
            can skip them. By default nothing is skipped.
        dead_letter_retry_s: seconds before a refused dead letter is retried. RabbitMQ's default is 180; we configure 5
            there.
    """

    def __init__(
        self,
        *,
        clock: Callable[[], float] = _loop_time,
        skip: Callable[[float], None] | None = None,
        dead_letter_retry_s: float = 5.0,
    ) -> None:
        self.faults = Faults(self._drop_all)
        self._timers = Timers(clock)
        self._pump = Pump()
        self._retry_s = dead_letter_retry_s
        self._exchanges: dict[str, Router] = {}
        self._queues: dict[str, MemoryQueue | MemoryStream] = {}
        self._families: list[QueueFamily] = []
        self._idle = IdleSkipper(self._queues, self._pump, self._timers, skip)
        self._connections: dict[MemoryConnection, None] = {}
        self._ids = count(1)
        self._log: QueueLog | None = None
        self._users = 0
        self._loop_lock = anyio.Lock()

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[Self]:
        """Keep the broker running during a block. Blocks may overlap, and the last one closes all connections."""
        async with OwnedTaskGroup("embedded broker") as tasks:
            tasks.start_soon(self._run_loops)
            self._users += 1
            try:
                yield self
            finally:
                self._users -= 1
                if not self._users:
                    self._drop_all("the broker has stopped")

    async def _run_loops(self) -> None:
        async with self._loop_lock, anyio.create_task_group() as tasks:  # The other users wait to take over.
            tasks.start_soon(self._timers.run, name="timers of the embedded broker")
            tasks.start_soon(self._idle.run, name="delays of the embedded broker")

    # -- for the owner of the broker

    def keep(self, journal: Journal) -> None:
        """Take back what was here when the last process ended, and save everything from now on. Declare the queues of
        the program before: they have the policies of this version."""
        log = QueueLog(journal, self._timers.clock)
        topology = log.topology()

        def is_ours(each: Exchange | Queue) -> bool:
            existing = (self._exchanges if isinstance(each, Exchange) else self._queues).get(each.name)
            return existing is None or existing.type == each.type  # otherwise this version has it with another type

        exchanges, queues = filter(is_ours, topology.exchanges), filter(is_ours, topology.queues)
        self.declare(Topology(tuple(exchanges), tuple(queues), families=topology.families))
        for binding in topology.bindings:
            if binding.exchange in self._exchanges and self._has_target(binding):  # both are in this version, too
                self._exchanges[binding.exchange].bind(binding)
        self._log = log
        for queue in self._queues.values():
            queue.log = self._log_for(queue)
        in_memory: list[SavedMessage] = []
        for (name, priority), ids in journal.waiting.items():
            queue = self._restored_queue(name)
            if isinstance(queue, MemoryQueue) and queue.is_on_disk:
                queue.restore_ids(priority, ids)
            else:
                in_memory += journal.read_now(ids)
        for saved in (*in_memory, *journal.returned):
            queue = self._restored_queue(saved.queue)
            if queue.log is None:  # an older version saved calls, too
                journal.remove(saved.id)
            else:
                queue.restore(log.decode(saved))
        journal.waiting.clear()
        journal.returned.clear()
        for queue in self._queues.values():
            self._pump.wake(queue)

    def _log_for(self, queue: MemoryQueue | MemoryStream) -> QueueLog | None:
        """Return where the messages of a queue are saved. Calls are not: their callers are told when this process ends,
        and call again."""
        return None if queue.is_transient or queue.name.startswith(RPC_PREFIX) else self._log

    def _restored_queue(self, name: str) -> MemoryQueue | MemoryStream:
        """Return a queue that has saved messages, also if nobody has declared it."""
        if name not in self._queues:
            self.declare(Topology(queues=(Queue(name),)))
        return self._queues[name]

    @property
    def journal(self) -> Journal | None:
        """Return where messages are saved, or `None` if they are in memory alone."""
        return None if self._log is None else self._log.journal

    def declare(self, topology: Topology, *, auto_delete: bool = False) -> None:
        """Create missing exchanges, queues and bindings. Existing queues keep their policies.

        Args:
            topology: what to create.
            auto_delete: delete new exchanges with their last binding, and new queues with their last consumer. They
                are not saved.

        Raises:
            TopologyMismatch: something exists with another type, or a binding names something that does not exist.
        """

        def save(part: Part) -> None:
            if self._log is not None and not auto_delete:
                self._log.declared(part)

        for exchange in topology.exchanges:
            existing = self._exchanges.get(exchange.name)
            if existing is None:
                self._exchanges[exchange.name] = Router(exchange, auto_delete=auto_delete)
                save(exchange)
            elif existing.type != exchange.type:
                raise TopologyMismatch(f"exchange {exchange.name!r} is {existing.type}, not {exchange.type}")
        for family in topology.families:
            if family not in self._families:
                self._families.append(family)
                save(family)
        for queue in topology.queues:
            found = self._queues.get(queue.name)
            if found is None:
                self._queues[queue.name] = self._create_queue(queue, auto_delete=auto_delete)
                save(queue)
            elif found.type != queue.type or found.exclusive_to is not None:
                raise TopologyMismatch(f"queue {queue.name!r} exists, but not as a {queue.type} queue")
            elif isinstance(found, MemoryQueue):
                found.used()
        for binding in topology.bindings:
            if not self._has_target(binding):
                raise TopologyMismatch(f"there is no queue {binding.queue!r} to bind to {binding.exchange!r}")
            routes = self._exchanges.get(binding.exchange)
            if routes is None:
                raise TopologyMismatch(f"there is no exchange {binding.exchange!r} to bind to")
            if binding not in routes.bindings and self._is_durable(binding):
                save(binding)
            routes.bind(binding)

    def missing(self, topology: Topology) -> list[str]:
        """Return one line for each exchange and queue that does not exist."""
        lines = [f"exchange {each.name!r}" for each in topology.exchanges if each.name not in self._exchanges]
        lines += [f"queue {each.name!r}" for each in topology.queues if each.name not in self._queues]
        return [f"{line} is missing" for line in lines]

    def topology(self) -> Topology:
        """Return the exchanges, queues and bindings that outlive their connections."""
        return Topology(
            tuple(Exchange(name, each.type) for name, each in self._exchanges.items() if not each.auto_delete),
            tuple(Queue(name, each.type) for name, each in self._queues.items() if not each.is_transient),
            tuple(filter(self._is_durable, self._bindings())),
        )

    def _bindings(self) -> list[Binding]:
        return [each for routes in self._exchanges.values() for each in routes.bindings]

    def _is_durable(self, binding: Binding) -> bool:
        target = binding.queue
        is_transient = self._exchanges[target].auto_delete if binding.to_exchange else self._queues[target].is_transient
        return not (is_transient or self._exchanges[binding.exchange].auto_delete)

    def depths(self) -> dict[str, QueueDepth]:
        """Return the depths of all queues and streams by name."""
        return {name: queue.depth() for name, queue in self._queues.items()}

    def head(self, name: str) -> Message | None:
        """Return the message that a queue delivers next; `None` if there is none in memory."""
        queue = self._queues.get(name)
        return queue.head if isinstance(queue, MemoryQueue) else None

    def undelivered(self) -> Iterator[tuple[str, str, Message]]:
        """Yield `(queue, routing key, message)` for each queued message that is in memory."""
        for name, queue in self._queues.items():
            if isinstance(queue, MemoryQueue):
                yield from ((name, stored.key, stored.message) for stored in queue.in_memory())

    def consumers(self) -> list[tuple[str, str]]:
        """Return the queue and the name of the connection of each subscription."""
        return [(each.source.name, link.name) for link in self._connections for each in link.subscriptions]

    def kill_connection(self, name: str, reason: str = "connection killed") -> int:
        """End a client's connections, as a crash of its process would. Return their number."""
        return self._drop([each for each in self._connections if each.name == name], reason)

    def exchange(self, name: str) -> Router | None:
        """Return an exchange, or `None` if it does not exist."""
        return self._exchanges.get(name)

    def delete_exchange(self, name: str) -> None:
        """Delete an exchange with its bindings, if it exists."""
        routes = self._exchanges.pop(name, None)
        if routes is not None:
            for binding in routes.bindings:
                self._forget(binding)
            self._unbind_all(name, to_exchange=True)
            self._forget(Exchange(name, routes.type))

    def unbind(self, binding: Binding) -> None:
        """Remove a binding, if it exists."""
        if (routes := self._exchanges.get(binding.exchange)) is not None and binding in routes.bindings:
            routes.unbind(binding)
            self._forget(binding)
            if routes.auto_delete and not routes.bindings:
                self.delete_exchange(binding.exchange)

    def _unbind_all(self, target: str, *, to_exchange: bool) -> None:
        """Remove all bindings to a queue or an exchange."""
        for binding in self._bindings():
            if binding.queue == target and binding.to_exchange == to_exchange:
                self.unbind(binding)

    def _forget(self, part: Part) -> None:
        if self._log is not None:
            self._log.deleted(part)

    def clock_moved(self) -> None:
        """Handle everything that is due after a change of the clock."""
        self._timers.wake()

    def next_change(self) -> anyio.Event:
        """Return an event that is set at the next publish, settle, expiry or new consumer.

        To wait for a state of the broker, get the event, check the state, then wait for the event.
        """
        return self._pump.next_change()

    def read(self, stream: str) -> list[Message]:
        """Return the messages of a stream, the oldest first.

        Raises:
            QueueMissing: it does not exist.
            ValueError: it is a queue, which cannot be read without removing messages.
        """
        found = self.queue(stream)
        if not isinstance(found, MemoryStream):
            raise ValueError(f"{stream!r} is a queue, not a stream")
        return found.messages()

    def delete_queue(self, name: str) -> None:
        """Delete a queue with its messages, and notify its consumers. Raises `QueueMissing`."""
        queue = self.queue(name)
        del self._queues[name]
        self._unbind_all(name, to_exchange=False)
        self._forget(Queue(name))
        queue.delete(f"queue {name!r} was deleted")
        self._pump.changed()

    # -- for `MemoryBus`

    def publish_waits(self) -> AbstractContextManager[None]:
        """Return a context to enter while a publish waits for its connection or its confirm."""
        return self._idle

    def connect(self, name: str, stats: BusStats) -> MemoryConnection:
        """Open a connection. Raises `BusUnavailable` while the broker is down or not running."""
        if not self._users:
            raise BusUnavailable("the embedded broker is not running; use `async with MemoryBroker().running()`")
        if self.faults.down_reason is not None:
            raise BusUnavailable(self.faults.down_reason)
        if self.faults.login_rejected is not None:
            raise AccessRefused(self.faults.login_rejected)
        connection = MemoryConnection(name, stats)
        self._connections[connection] = None
        return connection

    def disconnect(self, connection: MemoryConnection, reason: str, *, by_client: bool) -> None:
        """End a connection. Idempotent."""
        if connection not in self._connections:
            return
        del self._connections[connection]
        connection.terminate(reason, by_client=by_client)
        for name in [name for name, queue in self._queues.items() if queue.exclusive_to is connection]:
            self.delete_queue(name)

    def publish(self, exchange: str, key: str, message: Message, *, mandatory: bool) -> None:
        """Route a message to its queues.

        Raises:
            Unroutable: there is no exchange, or no queue for a mandatory message.
            QueueFull: one of the queues refuses it. The others have taken it.
        """
        if self._log is not None and self._log.journal.last_error:
            raise QueueFull(self._log.journal.last_error, unsent=message)
        names = self._route(exchange, key, message)
        if names is None:
            raise Unroutable(f"there is no exchange {exchange!r}", unsent=message)
        if self.faults.take_rejection(exchange):
            raise QueueFull(f"exchange {exchange!r} refuses, by a fault", unsent=message)
        if not names and mandatory:
            raise Unroutable(f"no queue takes key {key!r} of exchange {exchange!r}", unsent=message)
        message_id = message.message_id or f"m-{next(self._ids)}"
        rejected: list[str] = []
        for name in names:
            stored = StoredMessage(message, message_id, exchange, key)
            if self.faults.take_rejection(name) or not self._queues[name].offer(stored):
                rejected.append(name)
        if rejected:
            raise QueueFull(f"refused by {', '.join(rejected)}", unsent=message)

    def subscribe(
        self,
        connection: MemoryConnection,
        name: str,
        on_delivery: DeliveryHandler,
        *,
        prefetch: int,
        priority: int,
        on_lost: LostHandler | None,
        offset: int | Literal["first", "next"] | None,
    ) -> MemoryConsumer:
        queue = self.queue(name, connection)
        if prefetch < 1:
            raise ValueError(f"prefetch must be at least 1, not {prefetch}")
        if offset is not None and not queue.is_stream:
            raise ValueError(f"an offset is for streams only, and {name!r} is a queue")
        subscription = MemoryConsumer(
            connection, queue, on_delivery, prefetch=prefetch, priority=priority, on_lost=on_lost
        )
        if isinstance(queue, MemoryStream):
            queue.attach(subscription, offset)
        else:
            queue.attach(subscription)
        return subscription

    def get(self, connection: MemoryConnection, name: str) -> MemoryDelivery | None:
        """Take one message from a queue without a consumer. Its subscription ends when it is settled."""
        queue = self.queue(name, connection)
        if isinstance(queue, MemoryStream):
            raise BusError(f"{name!r} is a stream, which only a consumer can read")
        got: list[Any] = []
        subscription = MemoryConsumer(connection, queue, got.append, prefetch=1, priority=0, is_consumer=False)
        queue.attach(subscription)
        subscription.stop()
        if not got:
            subscription.terminate()
            return None
        return got[0]

    def declare_exclusive(self, connection: MemoryConnection, name: str, policy: Policy) -> str:
        """Create a queue for this connection only, and return its name. An empty name lets the broker choose one."""
        name = name or f"amq.gen-{next(self._ids)}"
        existing = self._queues.get(name)
        if existing is None:
            self._queues[name] = self._create_queue(Queue(name, policy=policy), owner=connection)
        elif existing.exclusive_to is not connection:
            raise AccessRefused(f"queue {name!r} belongs to another connection")
        return name

    def queue(self, name: str, connection: MemoryConnection | None = None) -> MemoryQueue | MemoryStream:
        """Return a queue. Raises `QueueMissing`, or `AccessRefused` if it is exclusive to another connection."""
        queue = self._queues.get(name)
        if queue is None:
            raise QueueMissing(f"there is no queue {name!r}")
        if connection and queue.exclusive_to and queue.exclusive_to is not connection:
            raise AccessRefused(f"queue {name!r} is exclusive to {queue.exclusive_to.name}")
        return queue

    # -- inside

    def _has_target(self, binding: Binding) -> bool:
        return binding.queue in (self._exchanges if binding.to_exchange else self._queues)

    def _create_queue(
        self, queue: Queue, *, owner: MemoryConnection | None = None, auto_delete: bool = False
    ) -> MemoryQueue | MemoryStream:
        created: MemoryQueue | MemoryStream
        if queue.type == "stream":
            created = MemoryStream(queue.name, queue.policy, pump=self._pump, timers=self._timers)
            created.log = self._log_for(created)
            return created
        created = MemoryQueue(
            queue.name,
            self._policy(queue) if owner is None else queue.policy,
            pump=self._pump,
            timers=self._timers,
            faults=self.faults,
            dead_letter=self._dead_letter,
            dead_letter_retry_s=self._retry_s,
            unused=self._unused,
            exclusive_to=owner,
            auto_delete=auto_delete,
        )
        created.log = self._log_for(created)
        return created

    def _unused(self, queue: MemoryQueue) -> None:
        if self._queues.get(queue.name) is queue:
            self.delete_queue(queue.name)

    def _policy(self, queue: Queue) -> Policy:
        if queue.policy != Policy():
            return queue.policy
        fitting = [each for each in self._families if queue.name.startswith(each.prefix)]
        return max(fitting, key=lambda each: len(each.prefix)).policy if fitting else queue.policy

    def _route(self, exchange: str, key: str, message: Message) -> Sequence[str] | None:
        """Return the queues for a message; `None` if there is no such exchange."""
        if not exchange:  # the default exchange: the key is the name of the queue
            return (key,) if key in self._queues else ()
        routes = self._exchanges.get(exchange)
        if routes is None:
            return None
        queues, exchanges = routes.route(key, message)
        if not exchanges:
            return queues
        found, reached = dict[str, None](), [exchange]
        for name in reached:  # The list grows during the loop.
            queues, exchanges = self._exchanges[name].route(key, message)
            found |= dict.fromkeys(queues)
            reached += [each for each in exchanges if each not in reached]
        return tuple(found)

    def _dead_letter(self, dead_letter: PendingDeadLetter) -> bool:
        """Route a dead letter. Return whether every target has it; without a target, false, as in RabbitMQ."""
        old = dead_letter.stored
        names = self._route(dead_letter.exchange, dead_letter.key, old.message) or ()
        for name in names:
            if name in dead_letter.taken:
                continue
            copy = StoredMessage(old.message, old.message_id, dead_letter.exchange, dead_letter.key, old.deaths)
            if is_cycle(old.deaths, name) or self._queues[name].offer(copy, forced=dead_letter.forced):
                dead_letter.taken.add(name)
        return bool(names) and dead_letter.taken.issuperset(names)

    def _drop(self, connections: list[MemoryConnection], reason: str) -> int:
        for each in connections:
            self.disconnect(each, reason, by_client=False)
        return len(connections)

    def _drop_all(self, reason: str) -> int:
        return self._drop(list(self._connections), reason)
