"""Migrate messages and stored data from `fogactors up` to RabbitMQ and Redis.

If `fogactors up` is running, it performs the migration. Otherwise, the `fogactors migrate` process does. A migration
consists of short steps that are safe to repeat. A message is removed from the source only after the target has
confirmed it, so a crash between those two operations leaves the message in both brokers.
"""

from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from itertools import batched, groupby
from typing import Final, Literal

import anyio
from msgspec import Struct
from msgspec.structs import replace

from fogactors.bus.base import Message
from fogactors.bus.commands import CommandClient
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.shovel import Batch, Errors, Shovel, attempt_all, message_of, move
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import ConfigError, FogError, QueueFull, TopologyMismatch
from fogactors.features.limits.claims import claim_waiting
from fogactors.features.limits.store import BATCH, LimitStore
from fogactors.features.messaging.rpc_server import RPCServer
from fogactors.features.messaging.session import Session
from fogactors.ops.export import copy_plan
from fogactors.payloads.index import STATE
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.config.topology import topology_of
from fogactors.store import PAUSED_QUEUES, Store
from fogactors.store.connect import close_store, create_store
from fogactors.util.clock import loop_time
from fogactors.wire.topology import CANCELLATIONS, DLQ_COPY, DLQ_STREAM, RPC_PREFIX, Topology, delayed_s, is_delay_queue
from fogactors.wire.work import is_backup_queue
lazy from fogactors.bus.admin import BrokerAdmin

MIGRATION: Final = "fogactors.migrate"
"""The name of the RPC service that runs migration steps inside `fogactors up`."""
BATCH_SIZE: Final = 500
"""The maximum number of messages or store keys in flight."""
READ_TIMEOUT_S: Final = 1.0
MAX_LISTED_CONFLICTS: Final = 100


class MigrationStep(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A step of a migration.

    Attributes:
        part: The data to migrate. The `store` step must run first, because it also prepares the new broker.
        to: The URL of the new broker.
        store: The URL of the new store, if there is one.
        after: The offset of the first dead letter to copy.
        duration_s: The step's time limit in seconds. After this time, the step starts no new batch of messages.
    """

    part: Literal["store", "queues", "letters"]
    to: str
    store: str | None = None
    after: int | None = None
    duration_s: float = 2.0


class MigrationProgress(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a migration step.

    Attributes:
        counts: The number of moved or copied items, by queue or by kind.
        left: The number of queued messages that remain for the next step.
        held: The number of messages held by workers. They are removed from the source when their tasks finish.
        after: The dead letter offset at which the next step should resume.
        full: The target queues that rejected messages.
        conflicts: The first few actors that were not copied, because they conflict with the target's data.
        conflict_count: The number of such actors.
        payload_bytes: The size of the payloads in the source's data directory, which are not copied.
    """

    counts: dict[str, int]
    full: tuple[str, ...] = ()
    conflicts: tuple[str, ...] = ()
    conflict_count: int = 0
    payload_bytes: int = 0
    left: int = 0
    held: int = 0
    after: int | None = None


@asynccontextmanager
async def serving_migration(
    session: Session, settings: Settings, broker: MemoryBroker, store: Keyspace
) -> AsyncGenerator[None]:
    """Serve RPC requests from `fogactors migrate`. Each request runs one migration step."""

    async def migrate(step: MigrationStep) -> MigrationProgress:
        return await run_step(settings, broker, store, step)

    async with RPCServer(session, MIGRATION, concurrency=1) as server:
        server.register_handler(migrate)
        await server.start()
        yield


async def run_step(settings: Settings, broker: MemoryBroker, store: Keyspace, step: MigrationStep) -> MigrationProgress:
    """Run one step of a migration.

    Args:
        settings: The settings that define the target's required topology.
        broker: The source broker.
        store: The source store.
        step: The data to move and its destination.

    Returns:
        The numbers of moved and remaining items.

    Raises:
        ConfigError: A queue is paused, and there is no new store to record that.
        TopologyMismatch: The target broker lacks part of the topology.
        BusError, StoreError: The target broker or store rejected a request or is unavailable.
        FogError: A flow is still running. Flows cannot be copied, because workers would modify them during the copy.
            For the same reason, no worker may be running the source's actors, and no compaction may be unfinished.
    """
    if flows := store.execute("ZRANGE", "fog:flow:due", 0, -1):
        raise FogError(
            f"cannot migrate while flows are running (found {len(flows)}, including {flows[0].decode()}); "
            "wait for `fogactors up` to finish them, or cancel them"
        )
    if DLQ_COPY in broker.depths():
        raise FogError("cannot migrate until `fogactors up` has finished compacting the dead letters; try again then")
    paused = sorted(queue.decode() for queue in store.execute("SMEMBERS", PAUSED_QUEUES))
    if paused and step.store is None:
        raise ConfigError(
            f"cannot migrate without --store while queues are paused ({', '.join(paused)}), because their tasks would "
            "start; add --store, or run `fogactors resume` first"
        )
    async with BrokerAdmin.open(step.to, "fogactors migrate") as target:
        deadline = loop_time() + step.duration_s
        match step.part:
            case "store":
                await _prepare(target, topology_of(settings), broker.topology())
                copied = MigrationProgress(counts={})
                if step.store is not None:
                    copied = await _copy_store(store, step.store)
                if paused:
                    await _announce_pauses(step.to)
                return replace(copied, payload_bytes=int(store.execute("HGET", STATE, "disk") or 0))
            case "queues":
                limited = await _move_limited_tasks(local_store(store), target, deadline)
                if limited.left:  # These tasks are older than those in the broker, so they go first.
                    return limited
                progress = await _move_queues(broker, target, deadline)
                counts = Counter(limited.counts) + Counter(progress.counts)
                return replace(progress, counts=dict(counts), held=limited.held + progress.held)
            case "letters":
                return await _move(broker, target, DLQ_STREAM, deadline, step.after or 0)


async def _prepare(target: BrokerAdmin, wanted: Topology, declared: Topology) -> None:
    """Declare application queues on the target broker. The configured topology and policies must already exist."""
    missing = await target.check(wanted)
    if missing:
        more = f" (and {len(missing) - 1} more)" if len(missing) > 1 else ""
        raise TopologyMismatch(
            f"the new broker's topology is incomplete: {missing[0]}{more}; run `fogactors topology apply` against it"
        )
    queues = tuple(queue for queue in declared.queues if _is_moved(queue.name))
    names = {queue.name for queue in queues}
    exchanges = tuple(exchange for exchange in declared.exchanges if not exchange.name.startswith("amq."))
    bindings = tuple(binding for binding in declared.bindings if binding.to_exchange or binding.queue in names)
    await target.declare(Topology(exchanges, queues, bindings))


async def _announce_pauses(url: str) -> None:
    """Make any workers on the new broker read the pauses, and wait for them to do so before their queues are moved."""
    async with Session.open(url, "fogactors migrate") as session:
        await CommandClient(session.bus).ask("refresh")


def _is_moved(queue: str) -> bool:
    """Return whether to migrate a queue. Calls and metrics are transient, and cancellations move with the store.

    Limited tasks are moved from the store, so their backups are not needed.
    """
    if is_backup_queue(queue):
        return False
    return queue != CANCELLATIONS and not queue.startswith((RPC_PREFIX, "metrics."))


# -- Messages


async def _move_limited_tasks(source: Store, target: BrokerAdmin, deadline: float) -> MigrationProgress:
    """Move the tasks that wait in fair queues to their queues on the target broker, in order."""
    entries = [entry async for entry in LimitStore(source).entries() if not entry.is_replaced]
    entries.sort(key=lambda entry: entry.position or 0)
    counts: Counter[str] = Counter()
    for start in range(0, len(entries), BATCH):
        if counts and loop_time() >= deadline:
            return MigrationProgress(counts=dict(counts), left=len(entries) - start)
        async with claim_waiting(source, entries[start : start + BATCH]) as claims:
            for queue, batch in groupby(sorted(claims, key=lambda claim: claim.queue), lambda claim: claim.queue):
                async with target.forwarding_to(queue) as forward:
                    for claim in batch:
                        await forward(queue, Message(claim.body, type="task", content_type=claim.content_type))
                        await claim.ack()
                        counts[queue] += 1
    return MigrationProgress(counts=dict(counts), held=len(entries) - counts.total())


async def _move_queues(broker: MemoryBroker, target: BrokerAdmin, deadline: float) -> MigrationProgress:
    names = [queue.name for queue in broker.topology().queues if _is_moved(queue.name) and queue.name != DLQ_STREAM]
    # Move the delay queues first. Otherwise, a message whose delay expires could be routed to a queue that has already
    # been moved.
    names.sort(key=lambda name: (not delayed_s(name), not is_delay_queue(name)))
    counts: dict[str, int] = {}
    full: tuple[str, ...] = ()
    for name in names:
        if broker.depths()[name].ready and (not counts or loop_time() < deadline):
            moved = await _move(broker, target, name, deadline)
            counts |= moved.counts
            full += moved.full
    depths = [depth for name, depth in broker.depths().items() if name in names]
    left = sum(depth.ready for depth in depths)
    held = sum(depth.unsettled for depth in depths)
    return MigrationProgress(counts=counts, left=left, held=held, full=full)


async def _move(
    broker: MemoryBroker, target: BrokerAdmin, queue: str, deadline: float, offset: int | None = None
) -> MigrationProgress:
    """Move a queue's messages to the same queue on the target broker. Stop when the deadline is reached.

    A stream is copied instead of moved, starting at `offset`.
    """
    moved = 0
    errors: list[FogError] = []
    with closing(Shovel(broker, queue, "migrate", offset)) as shovel:
        async with target.forwarding_to(queue) as forward:

            async def send(batch: Batch) -> Errors:
                return await attempt_all(lambda delivery: forward(delivery.routing_key, message_of(delivery)), batch)

            while not errors and (not moved or loop_time() < deadline):
                with anyio.move_on_after(READ_TIMEOUT_S):
                    while shovel.source.is_reading:
                        await broker.next_change().wait()
                batch = shovel.take(BATCH_SIZE)
                if not batch:
                    break
                with anyio.CancelScope(shield=True):  # Cancellation could leave the same message in both brokers.
                    errors = await move(batch, send)
                moved += len(batch) - len(errors)
                offset = None if batch[-1].offset is None else batch[-1].offset + 1
        for error in errors:
            if not isinstance(error, QueueFull):
                raise error
        counts = {queue: moved} if moved else {}
        full = (queue,) if errors else ()
        return MigrationProgress(counts=counts, left=shovel.remaining, after=offset, full=full)


# -- The store


async def _copy_store(source: Keyspace, url: str) -> MigrationProgress:
    target = create_store(url, "migrate")
    try:
        await target.check(runs_scripts=True, sends_values=True)
        await target.loss.adopt_flows()
        conflicts: list[str] = []
        plan = copy_plan(source, target, conflicts)
        for copy, items in plan.values():
            for batch in batched(items, BATCH_SIZE, strict=False):
                errors = await attempt_all(copy, batch)
                for error in errors:
                    if error is not None:
                        raise error
        counts = {kind: len(items) for kind, (_, items) in plan.items()}
        counts["actors"] -= len(conflicts)
        listed = tuple(sorted(conflicts)[:MAX_LISTED_CONFLICTS])
        return MigrationProgress(counts=counts, conflicts=listed, conflict_count=len(conflicts))
    finally:
        await close_store(target)
