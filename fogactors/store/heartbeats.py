"""Heartbeat storage for processes and RabbitMQ nodes.

| Key | Type | Content |
|---|---|---|
| `fog:beat:<node>:<role>` | string | The JSON of a `Heartbeat` |
| `fog:beat:<node>:<role>:<instance>:<process>` | string | The same for a worker process |
| `fog:beat:@process:<node>:<writer>` | string | The JSON of a worker process's `ProcessRecord` |
| `fog:beats` | set | The keys of those heartbeats and records |
| `rabbitmq:node:<node>:heartbeat` | string | The Unix time of a RabbitMQ node's last heartbeat |

These operations use plain commands, because the `heartbeat` role is not permitted to run scripts.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from fogactors.errors import StoreUnavailable, WireError
from fogactors.store.clock import Clock
from fogactors.store.nodes import NODES, state_of
from fogactors.store.transport import Argument, Operations, Transport, transient, ttl_ms
from fogactors.wire.codec import decode, encode
from fogactors.wire.monitoring import Heartbeat, NodeState, ProcessRecord, sum_batches, sum_devices

RECORD_TTL_S: Final = 86_400
MAX_LOST_RECORDS: Final = 500
"""The number of lost processes whose records are kept. Each record takes about 400 bytes."""

_PREFIX: Final = transient("fog:beat:")
_PROCESS_PREFIX: Final = f"{_PREFIX}@process:"
_INDEX: Final = transient("fog:beats")
_BROKER_PREFIX: Final = transient("rabbitmq:node:")


class HeartbeatOperations(Operations):
    """The `Store` methods for heartbeats."""

    async def heartbeats(self, *, prune: bool = True) -> list[Heartbeat]:
        """Return the latest unexpired heartbeat of each process, sorted by node and role.

        The heartbeats of a worker's processes are merged into one.

        With `prune`, expired heartbeats are removed from the index, which requires permission to write.
        """
        beats = await self._read_indexed("read the heartbeats", Heartbeat, prune=prune)
        worker_of = attrgetter("node", "role", "instance")
        beats.sort(key=worker_of)
        return [merge_heartbeats(list(processes)) for _, processes in groupby(beats, worker_of)]

    async def process_records(self, *, prune: bool = False) -> list[ProcessRecord]:
        """Return the records of the running and the lost worker processes, newest first.

        With `prune`, the oldest records of lost processes are then deleted, which requires permission to write.
        """
        records = await self._read_indexed("read the process records", ProcessRecord, prune=prune)
        records.sort(key=attrgetter("at"), reverse=True)
        now = self.transport.clock.now()
        lost = [record for record in records if (now - record.at).total_seconds() > record.ttl_s]
        if prune and (excess := lost[MAX_LOST_RECORDS:]):
            await self.transport.command("delete process records", "DEL", *map(_record_key, excess), durable=False)
        return records

    async def _read_indexed[T: (Heartbeat, ProcessRecord)](
        self, operation: str, kind: type[T], *, prune: bool
    ) -> list[T]:
        command = partial(self.transport.command, operation, durable=False)
        indexed: list[bytes] = sorted(await command("SMEMBERS", _INDEX))
        keys = [key for key in indexed if key.startswith(_PROCESS_PREFIX.encode()) == (kind is ProcessRecord)]
        if not keys:
            return []
        bodies: list[bytes | None] = await command("MGET", *keys)
        expired = [key for key, body in zip(keys, bodies, strict=True) if body is None]
        if prune and expired:
            await command("SREM", _INDEX, *expired)

        values: list[T] = []
        for body in filter(None, bodies):
            with suppress(WireError):  # Skip values that were written by another program.
                values.append(decode(body, kind))
        return values

    async def write_heartbeat(self, heartbeat: Heartbeat, ttl_s: float) -> None:
        """Write the heartbeat and the node record of an edge site. If `ttl_s` is 0, delete them."""
        command = partial(self.transport.command, "write a site's heartbeat", durable=False)
        key = _key(heartbeat)
        if ttl_s:
            await command("SET", key, encode(heartbeat), "PX", ttl_ms(ttl_s))
            await command("SADD", _INDEX, key)
            await command("HSET", NODES, heartbeat.node, encode(replace(state_of(heartbeat), ttl_s=ttl_s)))
        else:
            await command("DEL", key)
            await command("HDEL", NODES, heartbeat.node)

    def heartbeat_writer(self) -> HeartbeatWriter:
        """Return a heartbeat writer for use in another thread. That thread must close the writer."""
        return HeartbeatWriter(self.transport)

    async def check_writable(self, prefix: str = _PREFIX) -> None:
        """Check that the store accepts writes.

        Args:
            prefix: A key prefix that the store user has permission to write to. Defaults to the heartbeat prefix.

        Raises:
            StoreUnavailable: The store is unreachable, full or a replica, or it cannot write to its disk or reach
                its own replicas.
        """
        # The key never exists, so this command changes nothing. Redis still rejects the command whenever it would
        # reject a real write.
        await self.transport.command("write to the store", "SET", prefix, "", "XX")


class HeartbeatWriter:
    """A blocking client for the heartbeat thread. All requests raise `StoreError` if they fail."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._connection = transport.blocking()
        self._is_closed = False

    def read_clock(self) -> None:
        """Read the store's time and adjust `Store.clock`."""
        asked = Clock.steady()
        time = self._transact("read the store's clock", ["TIME"])
        self._transport.adjust_clock(time, asked)

    def write(self, heartbeat: Heartbeat, ttl_s: float) -> None:
        """Write a process heartbeat that expires after `ttl_s` seconds."""
        key = _key(heartbeat)
        self._transact("write a heartbeat", ["SET", key, encode(heartbeat), "PX", ttl_ms(ttl_s)], ["SADD", _INDEX, key])

    def broker_heartbeat(self, node: str, ttl_s: float) -> None:
        """Write the heartbeat of a RabbitMQ node. Its value is the store's Unix time in whole seconds."""
        if not self._transport.clock.is_shared:
            self.read_clock()
        now = int(self._transport.clock.now().timestamp())
        self._transact("write a broker heartbeat", ["SET", broker_key(node), now, "PX", ttl_ms(ttl_s)])

    def withdraw(self, heartbeat: Heartbeat) -> None:
        """Delete a heartbeat, unless another process with the same key has replaced it."""
        if self._transact("withdraw a heartbeat", ["GET", _key(heartbeat)]) == encode(heartbeat):
            self._transact("withdraw a heartbeat", ["DEL", _key(heartbeat)])

    def record_node(self, heartbeat: Heartbeat, ttl_s: float) -> None:
        """Update the record of a process's node, which counts as lost after `ttl_s` seconds without an update."""
        record = replace(state_of(heartbeat), ttl_s=ttl_s, writer=_writer_id(heartbeat))
        self._transact("record a node", ["HSET", NODES, record.name, encode(record)])

    def withdraw_node(self, heartbeat: Heartbeat) -> None:
        """Delete the record of a process's node, unless another process on that node has replaced it."""
        with suppress(WireError):
            body = self._transact("withdraw a node", ["HGET", NODES, heartbeat.node])
            if body and decode(body, NodeState).writer == _writer_id(heartbeat):
                self._transact("withdraw a node", ["HDEL", NODES, heartbeat.node])

    def record_process(self, record: ProcessRecord) -> None:
        """Write the record of a worker process, which expires after a day."""
        key = _record_key(record)
        write = ["SET", key, encode(record), "PX", ttl_ms(RECORD_TTL_S)]
        self._transact("record a process", write, ["SADD", _INDEX, key])

    def withdraw_process(self, record: ProcessRecord) -> None:
        """Delete the record of a worker process."""
        key = _record_key(record)
        self._transact("withdraw a process", ["DEL", key], ["SREM", _INDEX, key])

    def close(self) -> None:
        """Close the connection."""
        self._is_closed = True
        self._connection.close()

    def _transact(self, operation: str, *commands: Sequence[Argument]) -> Any:
        if self._is_closed:
            raise StoreUnavailable(f"{operation}: the heartbeat writer is closed")
        return self._connection.transact(operation, commands)[0]


def broker_key(node: str) -> str:
    return f"{_BROKER_PREFIX}{node}:heartbeat"


def _writer_id(heartbeat: Heartbeat) -> str:
    return heartbeat.instance or heartbeat.role


def _record_key(record: ProcessRecord) -> str:
    return f"{_PROCESS_PREFIX}{record.node}:{record.writer}"


def _key(heartbeat: Heartbeat) -> str:
    key = f"{_PREFIX}{heartbeat.node}:{heartbeat.role}"
    if heartbeat.instance:
        return f"{key}:{heartbeat.instance}:{heartbeat.process}"
    return key


def merge_heartbeats(beats: list[Heartbeat]) -> Heartbeat:
    """Combine the heartbeats of a worker's processes. Each of them reports the whole capacity, but its own load."""
    whole = max(beats, key=lambda beat: (bool(beat.cpu), beat.at))
    for name in ("cpu_used", "memory_used_mb", "running", "waiting", "unrecorded", "executors"):
        setattr(whole, name, round(sum(getattr(beat, name) for beat in beats), 3))
    problems = ("unknown", "quarantined", "isolated", "failing_jobs", "restarting_actors", "process_problems")
    for name in ("services", "resource_problems", *problems):
        items = [item for beat in beats for item in getattr(beat, name)]
        setattr(whole, name, tuple(dict.fromkeys(items)))
    whole.stuck = dict(sum((Counter(beat.stuck) for beat in beats), Counter[str]()))
    whole.too_large = {name: need for beat in beats for name, need in beat.too_large.items()}
    whole.devices = sum_devices(device for beat in beats for device in beat.devices)
    whole.missing_devices = {name: label for beat in beats for name, label in beat.missing_devices.items()}
    whole.batches = sum_batches(beats)
    whole.job_problems = {job: text for beat in beats for job, text in beat.job_problems.items()}
    whole.missing_permission = max(beat.missing_permission for beat in beats)
    whole.lag_s = max(beat.lag_s for beat in beats)
    whole.process = sum(beat.process > 0 for beat in beats)
    whole.uplink = next((beat.uplink for beat in beats if beat.uplink), None)
    return whole
