"""Copy the data of an embedded store to Redis, for `fogactors migrate`.

Workers may already be using the target store, so its existing values take precedence. Copying requires only the
`task-worker` and `task-submitter` roles.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec import json
from msgspec.structs import replace

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.features.actors.export import ActorSource
from fogactors.features.actors.store import PREFIX, ActorStore, Batch
from fogactors.features.schedules.store import Schedule, ScheduleStore
from fogactors.store.client import Store
from fogactors.store.groups import PLACEMENTS
from fogactors.store.holds import holder_key
from fogactors.store.results import CANCELLED
from fogactors.wire.codec import decode
from fogactors.wire.messages import TaskResult

_OPERATION: Final = "copy the store"


def copy_plan(
    source: Keyspace, target: Store, conflicts: list[str] | None = None
) -> dict[str, tuple[Callable[[bytes], Awaitable[None]], list[bytes]]]:
    """Return the plan for copying an embedded store to `target`.

    The plan maps each kind of data to a pair: an idempotent function that copies one item, and the items to copy.
    The kinds must be copied in order. The address of an actor that conflicts with the target's data is appended to
    `conflicts`, and the actor is not copied.

    Raises:
        FogError: A worker is running the source's actors.
    """
    actors = ActorSource(source)
    read = source.execute
    write = partial(target.transport.command, _OPERATION)

    async def copy_key(key: bytes) -> None:
        """Copy a string or hash key, preserving its remaining time to live."""
        ttl_ms = read("PTTL", key)
        value = source.database.get(key)
        if ttl_ms <= 0 or value is None:
            return
        if isinstance(value, bytes):
            await write("SET", key, value, "NX", "PX", ttl_ms)
        else:
            for field, content in list(value.fields.items()):
                if field:  # Skip the unnamed field, which holds the size counted by the source's memory budget.
                    await write("HSETNX", key, field, content)
            await write("PEXPIRE", key, ttl_ms, "NX")

    async def copy_cancellation(member: bytes) -> None:
        if expires := read("ZSCORE", CANCELLED, member):
            await write("ZADD", CANCELLED, "NX", float(expires) + source.offset_s * 1000, member)

    async def copy_result(key: bytes) -> None:
        """Copy a result with `record`, which replaces results of earlier generations and notifies waiting clients."""
        if body := read("GET", key):
            await target.record(decode(body, TaskResult), ttl_s=read("PTTL", key) / 1000)

    async def copy_holds(key: bytes) -> None:
        task_ids = [each.decode() for each in read("LRANGE", key, 0, -1)]
        await target.holds.hold(key.decode().removeprefix(holder_key("")), task_ids, read("PTTL", key) / 1000)

    async def copy_schedule(key: bytes) -> None:
        """Copy a schedule with `swap`, because the schedule and its two indexes must change together."""
        if body := read("HGET", key, "body"):
            schedule = replace(decode(body, Schedule), clock_offset=0.0)
            await ScheduleStore(target).swap(schedule.id, "", schedule)

    async def copy_set(key: bytes) -> None:
        await write("SADD", key, *read("SMEMBERS", key))

    async def copy_actor(address: bytes) -> None:
        if not await actors.copy(target.transport, address.decode()) and conflicts is not None:
            conflicts.append(address.decode())

    async def copy_early_batches(key: bytes) -> None:
        for batch in (json.decode(each, type=Batch) for each in read("ZRANGE", key, 0, -1)):
            for address, _, _ in batch.items[:1]:
                await ActorStore(target).post_queued(address.partition("/")[0], batch)

    return {
        "tasks that hold results": (copy_holds, read("KEYS", holder_key("*"))),
        "results": (copy_result, read("KEYS", "fog:result:*")),
        "cancellations": (copy_cancellation, read("ZRANGE", CANCELLED, source.database.now * 1000, "inf", "BYSCORE")),
        "idempotency keys": (copy_key, read("KEYS", "fog:once:*")),
        "keys of unfinished unique tasks": (copy_key, read("KEYS", "fog:unique:*")),
        "schedules": (copy_schedule, read("KEYS", "fog:schedule:state:*")),
        "tasks with steps": (copy_key, read("KEYS", "fog:steps:*")),
        "services with placements": (copy_set, read("KEYS", f"{PLACEMENTS}*")),
        "actors": (copy_actor, actors.addresses),
        "actor replies": (copy_key, read("KEYS", f"{PREFIX}reply:*")),
        # The senders' batch numbers keep the batches in the fallback queue in order, and identify duplicates.
        "actor senders": (copy_key, read("KEYS", f"{PREFIX}sender:*")),
        "actor senders with early batches": (copy_early_batches, read("KEYS", f"{PREFIX}early:*")),
    }
