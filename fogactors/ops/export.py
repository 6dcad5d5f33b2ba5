"""Copy the data of an embedded store to Redis, for `fogactors migrate`.

Workers may already be using the target store, so its existing values take precedence. Copying requires only the
`task-worker` and `task-submitter` roles, and also `operator` if a queue is paused.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec import json
from msgspec.structs import replace

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.errors import StoreRejected
from fogactors.features.actors.export import ActorSource
from fogactors.features.actors.store import PREFIX, ActorStore, Batch
from fogactors.features.limits.store import CANCELLED_KEYS, OVERRIDES
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.features.schedules.store import Schedule, ScheduleStore
from fogactors.store.client import Store
from fogactors.store.groups import PAUSED_QUEUES, PLACEMENTS
from fogactors.store.holds import holder_key
from fogactors.store.idempotency import SHARD_PREFIX
from fogactors.store.results import CANCELLED
from fogactors.store.statuses import DELAYED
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
    copier = _Copier(source, target, conflicts)
    read = source.execute
    return {
        "paused queues": (copier.copy_pause, read("SMEMBERS", PAUSED_QUEUES)),
        "limit overrides": (copier.copy_override, read("HKEYS", OVERRIDES)),
        "cancelled limit keys": (copier.copy_cancelled_key, read("ZRANGE", CANCELLED_KEYS, 0, -1)),
        "tasks that hold results": (copier.copy_holds, read("KEYS", holder_key("*"))),
        "results": (copier.copy_result, read("KEYS", "fog:result:*")),
        "cancellations": (
            partial(copier.copy_timed_member, CANCELLED),
            read("ZRANGE", CANCELLED, source.database.now * 1000, "inf", "BYSCORE"),
        ),
        "due times": (
            partial(copier.copy_timed_member, DELAYED),
            read("ZRANGE", DELAYED, source.database.now * 1000, "inf", "BYSCORE"),
        ),
        "idempotency keys": (copier.copy_key, read("KEYS", "fog:once:*")),
        "groups of compact idempotency keys": (copier.copy_shard, read("KEYS", f"{SHARD_PREFIX}*")),
        "keys of unfinished unique tasks": (copier.copy_key, read("KEYS", "fog:unique:*")),
        "schedules": (copier.copy_schedule, read("KEYS", "fog:schedule:state:*")),
        "tasks with steps": (copier.copy_key, read("KEYS", "fog:steps:*")),
        "streams": (copier.copy_key, read("KEYS", "fog:stream:*")),
        "services with placements": (copier.copy_set, read("KEYS", f"{PLACEMENTS}*")),
        "actors": (copier.copy_actor, copier.actors.addresses),
        "actor replies": (copier.copy_key, read("KEYS", f"{PREFIX}reply:*")),
        # The senders' batch numbers keep the batches in the fallback queue in order, and identify duplicates.
        "actor senders": (copier.copy_key, read("KEYS", f"{PREFIX}sender:*")),
        "actor senders with early batches": (copier.copy_early_batches, read("KEYS", f"{PREFIX}early:*")),
    }


class _Copier:
    """The functions that copy one item of each kind. All of them are idempotent."""

    def __init__(self, source: Keyspace, target: Store, conflicts: list[str] | None) -> None:
        self.actors = ActorSource(source)
        self._source = source
        self._target = target
        self._conflicts = conflicts
        self._read = source.execute
        self._write = partial(target.transport.command, _OPERATION)

    async def copy_key(self, key: bytes) -> None:
        """Copy a string or hash key, preserving its remaining time to live."""
        ttl_ms = self._read("PTTL", key)
        value = self._source.database.get(key)
        if ttl_ms <= 0 or value is None:
            return
        if isinstance(value, bytes):
            await self._write("SET", key, value, "NX", "PX", ttl_ms)
        else:
            for field, content in list(value.fields.items()):
                if field:  # Skip the unnamed field, which holds the size counted by the source's memory budget.
                    await self._write("HSETNX", key, field, content)
            await self._write("PEXPIRE", key, ttl_ms, "NX")

    async def copy_shard(self, key: bytes) -> None:
        """Copy the compact records of idempotency keys, and convert their expiry times."""
        ttl_ms = self._read("PTTL", key)
        writes: list[Awaitable[int]] = []
        for digest, record in self._source.database.collection("hash", key).fields.items():
            expires_s, _, claim = record.partition(b" ")
            if expires_s.isdigit():
                converted = b"%d %b" % (math.ceil(int(expires_s) + self._source.offset_s), claim)
                writes.append(self._write("HSETNX", key, digest, converted))
        await asyncio.gather(*writes)
        if ttl_ms > 0 and await self._write("PTTL", key) < ttl_ms:
            await self._write("PEXPIRE", key, ttl_ms)

    async def copy_timed_member(self, key: str, member: bytes) -> None:
        """Copy a member of a sorted set whose scores are times in milliseconds."""
        if expires := self._read("ZSCORE", key, member):
            await self._write("ZADD", key, "NX", float(expires) + self._source.offset_s * 1000, member)

    async def copy_result(self, key: bytes) -> None:
        """Copy a result with `record`, which replaces results of earlier generations and notifies waiting clients."""
        if body := self._read("GET", key):
            await self._target.record(decode(body, TaskResult), ttl_s=self._read("PTTL", key) / 1000)

    async def copy_holds(self, key: bytes) -> None:
        task_ids = [task_id.decode() for task_id in self._read("LRANGE", key, 0, -1)]
        holder = key.decode().removeprefix(holder_key(""))
        await self._target.holds.hold(holder, task_ids, self._read("PTTL", key) / 1000)

    async def copy_schedule(self, key: bytes) -> None:
        """Copy a schedule with `swap`, because the schedule and its two indexes must change together."""
        if body := self._read("HGET", key, "body"):
            schedule = replace(decode(body, Schedule), clock_offset=0.0)
            is_new = await ScheduleStore(self._target).swap(schedule.id, "", schedule)
            if schedule.is_paused and not is_new:  # A new worker has already declared the schedule.
                await ScheduleClient(self._target).pause(schedule.id)

    async def copy_pause(self, queue: bytes) -> None:
        try:
            await self._target.join(PAUSED_QUEUES, queue.decode())
        except StoreRejected as error:
            text = f"cannot pause {queue.decode()} in the new store; use a Redis user that has the operator role"
            raise StoreRejected(f"{text}, or run `fogactors resume` first: {error}") from error

    async def copy_override(self, name: bytes) -> None:
        """Copy an override. It takes effect when a worker announces its limit."""
        if await self._write("HGET", OVERRIDES, name) is None and (override := self._read("HGET", OVERRIDES, name)):
            await self._write("HSET", OVERRIDES, name, override)

    async def copy_cancelled_key(self, member: bytes) -> None:
        """Copy the time of a key's cancellation. It is not converted, because tasks keep their clock offsets."""
        if cancelled_at := self._read("ZSCORE", CANCELLED_KEYS, member):
            await self._write("ZADD", CANCELLED_KEYS, "GT", cancelled_at, member)

    async def copy_set(self, key: bytes) -> None:
        await self._write("SADD", key, *self._read("SMEMBERS", key))

    async def copy_actor(self, address: bytes) -> None:
        is_copied = await self.actors.copy(self._target.transport, address.decode())
        if not is_copied and self._conflicts is not None:
            self._conflicts.append(address.decode())

    async def copy_early_batches(self, key: bytes) -> None:
        for body in self._read("ZRANGE", key, 0, -1):
            batch = json.decode(body, type=Batch)
            if batch.items:
                address = batch.items[0].address
                await ActorStore(self._target).post_queued(address.partition("/")[0], batch, accepts_unverified=True)
