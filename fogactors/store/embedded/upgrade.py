"""Convert the store data in a data directory from the version 2 journal format to Redis keys.

Version 2 had one kind of journal entry per feature. The new keys are first built in a temporary keyspace. A single
journal transaction then saves them, deletes the old entries and sets the version, so a crash or a full disk leaves the
directory readable by the previous version.
"""

from __future__ import annotations

import json
import logging
import time
from itertools import chain
from typing import Final

import msgspec
from msgspec import Raw, Struct

from fogactors.errors import ConfigError, FogError
from fogactors.journal import Journal
from fogactors.messages import TaskResult
from fogactors.store.client import Store
from fogactors.store.connect import local_store
from fogactors.store.embedded.data import Collection
from fogactors.store.embedded.keyspace import Keyspace
from fogactors.store.flows import END, START, FlowHead, FlowNode
from fogactors.store.history import OVERHEAD_BYTES
from fogactors.store.results import CANCELLED, result_key
from fogactors.store.schedules import Schedule
from fogactors.wire.codec import decode

_KINDS: Final = ("flow", "result", "cancelled", "claim", "attempt", "steps", "limit", "group", "schedule")
"""The kinds of journal entries, in the order they are converted.

Flows come first, because replaying a flow overwrites its step results.
"""
_FLOW_WINDOW: Final = 2000
"""The limit on in-flight steps per flow that applied in journal format version 2."""
_RPC_QUEUE: Final = "rpc.fogactors.store"
"""The name of the queue that carried store requests in releases that used journal format version 2."""


class _FlowChange(Struct):
    """An entry in a flow's change log. Its `type` determines which fields are set."""

    type: str
    head: FlowHead | None = None
    nodes: tuple[FlowNode, ...] = ()
    lease_s: float = 0.0
    result: Raw = Raw()
    numbers: tuple[int, ...] = ()
    expires: float = 0.0


async def upgrade(journal: Journal, keyspace: Keyspace) -> None:
    """Convert old journal entries. Call this after `keyspace.keep` and before the broker reads the journal.

    Raises:
        ConfigError: An entry is unreadable, or the journal cannot be written.
    """
    old = [(kind, key, *entry) for kind in _KINDS for key, entry in sorted(journal.entries.pop(kind, {}).items())]
    converted = Keyspace()
    store = local_store(converted)
    for kind, key, expires, value in old:
        try:
            if kind == "flow":
                await _replay(converted, store, key.rpartition(" ")[0], msgspec.json.decode(value, type=_FlowChange))
            elif kind == "schedule":
                await store.schedules.swap(key, "", decode(value, Schedule))
            else:
                _convert(converted, kind, key, expires, value)
        except (FogError, ValueError, LookupError, TypeError) as error:
            raise ConfigError(f"cannot upgrade {journal.path}: invalid {kind} entry {key!r}: {error}") from error
    for flow_id in converted.execute("ZRANGE", "fog:flow:due", 0, -1):
        if converted.execute("HEXISTS", b"fog:flow:%b" % flow_id, END):
            continue
        # Ready steps may have been published already. Give them an expired lease, so that workers check for duplicates
        # before publishing them again.
        for number in converted.execute("ZPOPMIN", b"fog:flow:%b:ready" % flow_id, _FLOW_WINDOW)[::2]:
            converted.execute("ZADD", b"fog:flow:%b:taken" % flow_id, 0, number)

    # The journal commits once per event loop iteration, so there must be no `await` between these changes.
    keyspace.update_time()
    _copy_keys(converted, keyspace)
    _index_history(journal, keyspace)
    for kind, key, _, _ in old:
        journal.drop(kind, key)
    if journal.entries.get("queue", {}).pop(_RPC_QUEUE, None):
        journal.drop("queue", _RPC_QUEUE)
    journal.mark_upgraded(lambda chunk: msgspec.msgpack.encode((b"chunk", chunk)))
    if error := await journal.saved():
        raise ConfigError(f"cannot upgrade {journal.path}: {error}; no data was lost, so fix the cause and retry")
    logging.getLogger("fogactors.store").warning(
        "upgraded %s (%d store entries); earlier versions of fogactors can no longer open it", journal.path, len(old)
    )


def _convert(keyspace: Keyspace, kind: str, key: str, expires: float | None, value: bytes) -> None:
    def write(command: str, name: str, *args: bytes | str | float) -> None:
        if args:
            keyspace.execute(command, name, *args)
            if expires is not None:
                keyspace.database.expire(name.encode(), expires)

    match kind:
        case "result":
            write("SET", result_key(key), value)
        case "cancelled":
            keyspace.execute("ZADD", CANCELLED, round((expires or 0) * 1000), key)
        case "claim":
            claim = json.loads(value)
            write("SET", f"fog:once:{key}", ("c:" if claim["confirmed"] else "p:") + claim["task_id"])
        case "attempt":
            attempt, starts = json.loads(value)
            copy = "{attempt} {hops} {mark}".format_map(attempt)
            write("SET", f"fog:attempt:{key}", copy)
            write("SADD", f"fog:attempt:starts:{key}", f"of {copy}", *starts)
        case "steps":
            write("HSET", f"fog:steps:{key}", *chain(*json.loads(value).items()))
        case "limit":
            state = json.loads(value)
            for holder, lease_end in state.pop("permits").items():
                write("ZADD", f"fog:limit:permits:{key}", lease_end, holder)
            write("HSET", f"fog:limit:state:{key}", *chain(*state.items()))
        case _:
            write("SADD", key, *json.loads(value))


async def _replay(keyspace: Keyspace, store: Store, flow_id: str, change: _FlowChange) -> None:
    flow = f"fog:flow:{flow_id}"
    match change.type:
        case "added" if change.head is not None:
            await store.flows.add(change.head, change.nodes, change.lease_s)
        case "ended":
            result = decode(bytes(change.result), TaskResult)
            await store.record(result)
            keyspace.execute("DEL", result_key(result.task_id))  # Unexpired results are restored separately.
            keyspace.execute("ZREM", f"{flow}:ready", result.task_id.rpartition(".")[2])
        case "confirmed":
            for number in change.numbers:
                keyspace.execute("ZREM", f"{flow}:ready", number)
                keyspace.execute("ZADD", f"{flow}:taken", "inf", number)
        case "abandoned":
            keyspace.execute("HSETNX", flow, END, START)
        case "closed":
            await store.flows.close(flow_id, change.expires - time.time())
        case _:
            raise ValueError(f"unknown flow change type {change.type!r}")


def _copy_keys(source: Keyspace, target: Keyspace) -> None:
    for key, value in source.database.values.items():
        if isinstance(value, bytes):
            target.database.set_string(key, value, None)
        elif isinstance(value, Collection):
            for field, content in value.fields.items():
                target.database.put(value.kind, key, field, content)
    for key, expires in source.database.expiries.items():
        target.database.expire(key, expires)


def _index_history(journal: Journal, keyspace: Keyspace) -> None:
    """Add the saved history chunks to the history stream.

    The chunks can be large, so their content stays in the journal and the stream only refers to them.
    """
    put, total, last = keyspace.database.put, 0, 0
    for number, (last, size) in enumerate(journal.chunk_sizes()):
        put("stream", b"fog:history:log", last.to_bytes(8) + bytes(8), last)
        put("list", b"fog:history:index:sizes", number.to_bytes(8), b"%d %d" % (last, size + OVERHEAD_BYTES))
        total += size + OVERHEAD_BYTES
    keyspace.execute("HSET", "fog:history:index:state", "last", last, "bytes", total)
    # Version 2 did not save the history limits. Set very high ones, so that nothing is trimmed before the reaper sets
    # the configured limits.
    keyspace.execute("HSET", "fog:history:limits", "keep_s", 2**32, "max_bytes", 2**50)
