"""Move what waits in a `fogactors up` to a RabbitMQ and a Redis.

The process that has the broker moves it: the `fogactors up` itself, when a command calls it, or the command, where none
runs. It takes steps of some seconds, and each step can be repeated. A message leaves the old broker when the new one
has confirmed it, so a crash in between leaves it in both.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, cast

import anyio
from msgspec import Struct
from msgspec.structs import replace

from fogactors.bus.base import Delivery, Message
from fogactors.bus.embedded import MemoryBroker
from fogactors.bus.embedded.client import MemoryBus
from fogactors.config.settings import Settings
from fogactors.config.topology import topology_of
from fogactors.errors import FogError, QueueFull, TopologyMismatch
from fogactors.messages import TaskResult
from fogactors.messaging.rpc_server import RPCServer
from fogactors.messaging.session import Session
from fogactors.store import Keyspace, Store
from fogactors.store.connect import close_store, make_store
from fogactors.store.schedules import Schedule
from fogactors.wire.topology import DLQ_STREAM, RPC_PREFIX, Topology, delayed_s, is_delay_queue

if TYPE_CHECKING:
    from fogactors.bus.admin import BrokerAdmin
    from fogactors.bus.embedded.channel import MemoryDelivery

MIGRATION: Final = "fogactors.migrate"
"""The service of a `fogactors up` that takes a step."""
STEP_S: Final = 2.0
AT_ONCE: Final = 500
"""Messages and entries of the store that are on their way at the same time."""
FIRST: Final = 100
"""The priority among the consumers of a queue, so that workers get what is left."""
READ_S: Final = 1.0

T = TypeVar("T")


class Step(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A step of a migration.

    Attributes:
        part: `store` also prepares the new broker, so it comes first.
        to: The URL of the new broker.
        store: The URL of the new store, if there is one.
        after: The offset of the first dead letter to copy.
    """

    part: Literal["store", "queues", "letters"]
    to: str
    store: str | None = None
    after: int | None = None


class Moved(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a step.

    Attributes:
        counts: What was moved or copied, by queue or by kind.
        left: Messages that still wait, for a next step.
        held: Messages that are with workers. They leave the old broker when their tasks end.
        after: As in `Step`.
        full: Queues of the new broker that take no more.
    """

    counts: dict[str, int]
    full: tuple[str, ...] = ()
    left: int = 0
    held: int = 0
    after: int | None = None


@asynccontextmanager
async def serving_migration(
    session: Session, settings: Settings, broker: MemoryBroker, store: Keyspace
) -> AsyncGenerator[None]:
    """Take the steps that a command calls for."""

    async def migrate(step: Step) -> Moved:
        return await take_step(settings, broker, store, step)

    async with RPCServer(session, MIGRATION, concurrency=1) as server:
        server.register_handler(migrate)
        await server.start()
        yield


async def take_step(settings: Settings, broker: MemoryBroker, store: Keyspace, step: Step) -> Moved:
    """Take a step.

    Raises:
        TopologyMismatch: The new broker has not the topology of the settings.
        BusError, StoreError: The new broker or the new store refuses something, or cannot be reached.
        FogError: A flow has not ended. Its state is not copied, because workers change it during the move.
    """
    if flows := store.execute("ZRANGE", "fog:flow:due", 0, -1):
        raise FogError(
            f"cannot migrate while flows run ({len(flows)}, such as {flows[0].decode()}); let `fogactors up` finish "
            "them, or cancel them"
        )
    from fogactors.bus.admin import BrokerAdmin  # aio-pika is slow to import.

    old = MemoryBus(broker, name="migrate")
    await old.open()
    try:
        async with BrokerAdmin.open(step.to, "fogactors migrate") as new:
            match step.part:
                case "store":
                    await _prepare(new, topology_of(settings), broker.topology())
                    return Moved(counts={} if step.store is None else await _copy_store(store, step.store))
                case "queues":
                    return await _move_queues(broker, old, new)
                case "letters":
                    return await _move(broker, old, new, DLQ_STREAM, anyio.current_time() + STEP_S, step.after or 0)
    finally:
        with anyio.CancelScope(shield=True):
            await old.close()


async def _prepare(new: BrokerAdmin, wanted: Topology, there: Topology) -> None:
    """Declare what applications have declared at the old broker. The rest must be there, with its policies."""
    if missing := await new.check(wanted):
        more = f" (and {len(missing) - 1} more)" if len(missing) > 1 else ""
        raise TopologyMismatch(
            f"the new broker is not prepared: {missing[0]}{more}; run `fogactors topology apply` there"
        )
    queues = tuple(each for each in there.queues if _is_moved(each.name))
    names = {each.name for each in queues}
    exchanges = tuple(each for each in there.exchanges if not each.name.startswith("amq."))
    await new.declare(
        Topology(exchanges, queues, tuple(each for each in there.bindings if each.to_exchange or each.queue in names))
    )


def _is_moved(queue: str) -> bool:
    """Return whether a queue goes along. Calls do not: their callers wait for answers at the old broker. Reports are
    about the processes there."""
    return not queue.startswith((RPC_PREFIX, "metrics."))


# -- messages


async def _move_queues(broker: MemoryBroker, old: MemoryBus, new: BrokerAdmin) -> Moved:
    names = [each.name for each in broker.topology().queues if _is_moved(each.name) and each.name != DLQ_STREAM]
    # Delayed messages first: they would come back to the queues behind them.
    names.sort(key=lambda name: (not delayed_s(name), not is_delay_queue(name)))
    until, counts, full = anyio.current_time() + STEP_S, dict[str, int](), tuple[str, ...]()
    for name in names:
        if broker.depths()[name].ready and (not counts or anyio.current_time() < until):
            moved = await _move(broker, old, new, name, until)
            counts |= moved.counts
            full += moved.full
    depths = [each for name, each in broker.depths().items() if name in names]
    return Moved(
        counts=counts,
        left=sum(each.ready for each in depths),
        held=sum(each.unsettled for each in depths),
        full=full,
    )


async def _move(
    broker: MemoryBroker, old: MemoryBus, new: BrokerAdmin, queue: str, until: float, offset: int | None = None
) -> Moved:
    """Move messages to the same queue of the new broker, for some time. Those of a stream are copied, from an offset
    on."""
    waiting: list[Delivery] = []
    moved, is_full = 0, False
    consumer = await old.consume(queue, waiting.append, prefetch=AT_ONCE, priority=FIRST, offset=offset)
    try:
        async with new.forwarding_to(queue) as forward:
            while not is_full and (waiting or await _comes_more(broker, queue, waiting)):
                if moved and anyio.current_time() >= until:
                    break
                batch = waiting.copy()
                waiting.clear()

                async def move(delivery: Delivery) -> None:
                    nonlocal moved, is_full
                    try:
                        await forward(delivery.routing_key, _message(delivery))
                    except QueueFull:
                        is_full = True
                    else:
                        await delivery.ack()
                        moved += 1

                with anyio.CancelScope(shield=True):  # what is on its way would be in both brokers
                    await _all(move, batch)
                offset = None if batch[-1].offset is None else batch[-1].offset + 1
        full = (queue,) if is_full else ()
        return Moved(counts={queue: moved} if moved else {}, left=len(waiting), after=offset, full=full)
    finally:
        await consumer.close()


async def _comes_more(broker: MemoryBroker, queue: str, waiting: list[Delivery]) -> bool:
    """Wait for the messages of a long queue, which are read from disk."""
    with anyio.move_on_after(READ_S):
        while not waiting and broker.depths()[queue].ready and not broker.queue(queue).is_stream:
            await broker.next_change().wait()
    return bool(waiting)


async def _all(function: Callable[[T], Awaitable[object]], items: Iterable[T]) -> None:
    """Call a function for all items at the same time, and raise the first error when all have ended."""
    errors: list[Exception] = []

    async def call(item: T) -> None:
        try:
            await function(item)
        except Exception as error:
            errors.append(error)

    async with anyio.create_task_group() as calls:
        for item in items:
            calls.start_soon(call, item)
    if errors:
        raise errors[0]


def _message(delivery: Delivery) -> Message:
    """Return the message with what is left of its time."""
    stored, left_s = cast("MemoryDelivery", delivery).stored, None
    if isfinite(stored.expires) and delivery.offset is None:
        left_s = max(0.0, stored.expires - anyio.current_time())
    return replace(stored.message, message_id=stored.message_id, expiration=left_s)


# -- the store


async def _copy_store(old: Keyspace, url: str) -> dict[str, int]:
    """Copy results, cancellations, steps and idempotency keys, each for the time that it has left, and schedules."""
    new = make_store(url, "migrate")
    try:
        await new.open()
        results = {key: (result, left_s) for key, result, left_s in old.entries("results")}
        kinds: dict[str, tuple[Callable[[Store, Any], Awaitable[None]], list[Any]]] = {
            "results": (_copy_result, list(results.values())),
            "cancellations": (
                _copy_cancellation,
                [(*cancelled, left_s, results.get(cancelled[0])) for _, cancelled, left_s in old.entries("cancelled")],
            ),
            "idempotency keys": (_copy_claim, old.entries("claims")),
            "schedules": (_copy_schedule, [old.schedules.get(each) for each in old.schedules.bodies]),
            "tasks with steps": (_copy_steps, old.entries("steps")),
        }
        for copy, entries in kinds.values():
            for at in range(0, len(entries), AT_ONCE):
                await _all(lambda entry, copy=copy: copy(new, entry), entries[at : at + AT_ONCE])
        return {kind: len(entries) for kind, (_, entries) in kinds.items()}
    finally:
        await close_store(new)


async def _copy_steps(new: Store, entry: tuple[str, dict[str, str], float]) -> None:
    task_id, steps, left_s = entry
    for name, value in steps.items():
        await new.steps.put(task_id, name, value, left_s)


async def _copy_result(new: Store, entry: tuple[TaskResult, float]) -> None:
    result, left_s = entry
    await new.record(result, ttl_s=left_s)


async def _copy_cancellation(new: Store, entry: tuple[str, int, float, tuple[TaskResult, float] | None]) -> None:
    task_id, generation, left_s, known = entry
    if known is None:  # a cancellation is kept for longer than its result
        ended = TaskResult(
            task_id=task_id, name="", state="cancelled", generation=generation, finished=datetime.now(UTC)
        )
        known = ended, 1.0
    await new.cancel(known[0], ttl_s=known[1], keep_s=left_s)


async def _copy_schedule(new: Store, schedule: Schedule) -> None:
    await new.schedules.swap(schedule.id, "", schedule)  # only if absent: workers there may have gone on already


async def _copy_claim(new: Store, entry: tuple[str, Any, float]) -> None:
    key, claim, left_s = entry
    await new.claim(key, claim.task_id, ttl_s=left_s)
    if claim.confirmed:
        await new.confirm(key, claim.task_id, ttl_s=left_s)
