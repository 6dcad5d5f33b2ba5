"""Make the embedded store consistent after its journal has been salvaged, and report the lost data.

Most records are independent of each other. The exceptions are handled here:

- A flow that may have lost a record fails with `FlowLost`, because it could otherwise finish with a wrong value.
- The other flows publish their unfinished steps again if messages were lost.
- Every actor that has messages becomes ready, because its lease or its entry in the ready list may have been lost.
- If states of an actor class may have been lost, actors of that class that have no stored state are blocked until an
  operator acknowledges the damage. See `fogactors.store.damage`.
"""

from __future__ import annotations

import re
from typing import Final

from fogactors.clock import utc_now
from fogactors.journal import Journal, Loss
from fogactors.journal.salvage import FIRST_KEY, LAST_KEY, Key
from fogactors.store import Keyspace, local_store
from fogactors.store.actors import PREFIX as ACTORS
from fogactors.store.damage import ALL_CLASSES, CLASSES, REPORTS, DamageReport
from fogactors.store.embedded.commands import rpush
from fogactors.store.embedded.data import Collection, Database
from fogactors.store.results import result_key
from fogactors.tasks.data_loss import LOST
from fogactors.wire.codec import encode
from fogactors.wire.messages import TaskResult

LOST_FLOW_TTL_S: Final = 7 * 86_400
"""The retention period of a lost flow's result. It is long, because the flow may have been running for days."""

_DUE: Final = b"fog:flow:due"
_FLOW_KEY: Final = re.compile(rb"fog:flow:(.+\.flow)(?::[a-z]+)?")
_CONTENTS: Final = {
    "messages": "queued messages",
    "delivered": "delivery counts",
    "entries": "store entries",
    "history": "task history",
}


async def recover(keyspace: Keyspace, journal: Journal) -> None:
    """Handle the journal's `losses`. Call this before any client connects. It is safe to repeat after a crash."""
    store, database = local_store(keyspace), keyspace.database
    limit, keyspace.max_memory = keyspace.max_memory, 1 << 62  # A full store must be repaired too.
    for loss in list(journal.losses):
        keyspace.update_time()
        _drop_missing_history(database, journal)
        unclosed = _fail_damaged_flows(database, loss)
        if loss.ranges or loss.is_stale:
            _release_actors(database)
        for flow_id in unclosed if loss.is_stale or "messages" in loss.gaps else ():
            await store.flows.reopen(flow_id, loss.file)
        await store.damage.report(DamageReport(loss.file, utc_now(), describe(loss)), _damaged_classes(database, loss))
        journal.forget_loss(loss)
    keyspace.max_memory = limit


def describe(loss: Loss) -> str:
    """Return a summary of the lost and the salvaged records."""
    lost = [f"{_CONTENTS[table]} in {count} place{'s' * (count > 1)}" for table, count in loss.gaps.items()]
    if loss.is_stale:
        lost.append("some of the latest changes")
    summary = f"lost {', '.join(lost)}" if lost else "no records were lost"
    kept = f"salvaged {loss.kept['messages']:,} queued messages and {loss.kept['entries']:,} store entries"
    ranges = [f"between {_name(after)} and {_name(before)}" for after, before in loss.ranges[:3]]
    more = f", and in {len(loss.ranges) - 3} other places" if len(loss.ranges) > 3 else ""
    return f"{summary}; {kept}" + (f"; the lost entries were {', '.join(ranges)}{more}" if ranges else "")


def _name(key: Key) -> str:
    names = {FIRST_KEY: "the first key", LAST_KEY: "the last key"}
    return names.get(key) or " ".join(key).encode("latin-1", "replace").decode(errors="replace")[:200]


def _keys(database: Database, prefix: str) -> list[bytes]:
    return [key for key in database.values if key.startswith(prefix.encode())]


def _drop_missing_history(database: Database, journal: Journal) -> None:
    """Delete the stream entries that have lost their chunks, and the chunks that have lost their entries."""
    saved, used = journal.chunk_positions(), set[int]()
    for key, value in list(database.values.items()):
        if isinstance(value, Collection) and value.kind == "stream":
            used.update(value.fields.values())
            database.remove("stream", key, [field for field, chunk in value.fields.items() if chunk not in saved])
    for position in saved - used:
        journal.put_chunk(position, None)


def _fail_damaged_flows(database: Database, loss: Loss) -> list[str]:
    """Replace each flow that may have lost a record with a failure, and return the other unclosed flows."""
    due, is_due_damaged = database.collection("zset", _DUE).fields, loss.may_include(f"zset:{_DUE.decode()}")
    keys: dict[bytes, list[bytes]] = {flow_id: [] for flow_id in due}
    for found in filter(None, map(_FLOW_KEY.fullmatch, database.values)):
        keys.setdefault(found[1], []).append(found[0])
    unclosed: list[str] = []
    for name, flow_keys in keys.items():
        flow_id, flow = name.decode(), f"fog:flow:{name.decode('latin-1')}"
        if loss.may_include(f"hash:{flow}") or loss.may_include(f"zset:{flow}:", is_prefix=True):
            for key in filter(database.exists, flow_keys):
                database.delete(key)
            database.remove("zset", _DUE, [name])
            if not database.exists(key := result_key(flow_id).encode()):
                result = TaskResult(task_id=flow_id, name="", state="failed", error=LOST, finished=utc_now())
                database.set_string(key, encode(result), database.now + LOST_FLOW_TTL_S)
        elif name in due or (is_due_damaged and b"fog:flow:" + name not in database.expiries):
            database.put("zset", _DUE, name, 0.0)
            unclosed.append(flow_id)
    return unclosed


def _release_actors(database: Database) -> None:
    """Release all leases, and mark each actor that has messages as ready."""
    for prefix in ("ready:", "held:", "holders:", "fence:"):
        for key in _keys(database, ACTORS + prefix):
            database.delete(key)
    actors = ACTORS.encode()
    for box in _keys(database, f"{ACTORS}box:"):
        address = box.removeprefix(actors + b"box:")
        service, name = address.partition(b"/")[0], b"/".join(address.split(b"/")[:2])
        is_paused = b"paused " + address in database.collection("zset", actors + b"wakeups:" + service).fields
        if not is_paused and address not in database.collection("list", actors + b"suspects:" + name).fields.values():
            rpush(database, actors + b"ready:" + name, address)


def _damaged_classes(database: Database, loss: Loss) -> list[str]:
    """Return the actor classes whose states may have been lost."""
    states, types = f"hash:{ACTORS}state:", f"{ACTORS}types"
    if loss.may_include(f"set:{CLASSES}") and database.exists(REPORTS.encode()):  # Earlier damage is unacknowledged.
        return [ALL_CLASSES]
    if loss.may_include(states, is_prefix=True) and loss.may_include(f"set:{types}"):
        return [ALL_CLASSES]
    names = database.collection("set", types.encode()).fields
    return [name.decode() for name in names if loss.may_include(states + name.decode("latin-1"))]
