"""The console's read-only pages. Each function returns the values for the template with the same name."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeVar, get_args

import anyio
import msgspec
from starlette.exceptions import HTTPException

from fogactors.errors import ConfigError, StoreError, WireError
from fogactors.messages import Reason
from fogactors.ops.dlq import Operator, task_of
from fogactors.ops.queues import unfolded
from fogactors.tasks.binary import with_sizes
from fogactors.tasks.schedules.manage import ScheduleClient
from fogactors.web.charts import charts_of
from fogactors.web.index import FINAL_STATES, ROWS, Paged, TaskFilter
from fogactors.web.monitor import DeadLetterFilter, Monitor
from fogactors.wire.topology import EVENTS_PREFIX, LIVE_PREFIX, RPC_PREFIX

T = TypeVar("T")
Query = Mapping[str, str]
Values = dict[str, Any]
View = Callable[[Monitor, Query], Awaitable[Values]]

WINDOWS_S: Final = {"5m": 300, "15m": 900, "1h": 3600, "6h": 6 * 3600, "24h": 24 * 3600}
STORE_S: Final = 1.0
"""The timeout in seconds for optional store queries. On timeout, the page is rendered without the store's data."""
BODY_BYTES: Final = 65_536
"""The display limit for the body of a dead letter, in bytes. Larger arguments cannot be edited in the console."""


def parsed(query: Query, kind: type[T]) -> T:
    """Parse a URL query into a filter. Raises `ConfigError`."""
    try:
        return msgspec.convert({key: value for key, value in query.items() if value}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the URL contains an invalid filter: {error}") from None


async def overview(monitor: Monitor, query: Query) -> Values:
    window = query["window"] if query.get("window") in WINDOWS_S else "15m"
    return {
        "window": window,
        "windows": WINDOWS_S,
        "charts": await charts_of(monitor, WINDOWS_S[window]),
        "names": await monitor.index.totals(monitor.now() - WINDOWS_S[window], by="name"),
        "waiting": sum(each.ready for each in monitor.queues if not each.is_feed),
        "oldest_s": max((each.oldest_s or 0 for each in monitor.queues), default=0),
        "running": sum(each.load.running for _, _, each in monitor.executors),
    }


async def tasks(monitor: Monitor, query: Query) -> Values:
    wanted, now = parsed(query, TaskFilter), monitor.now()
    counts = await monitor.index.counts(wanted, now)
    total = counts.get(wanted.state, 0) if wanted.state else sum(counts.values())
    return {"filter": wanted, "counts": counts, "total": total, "rows": await monitor.index.search(wanted, now)}


async def task(monitor: Monitor, query: Query) -> Values:
    id_, index, now = query.get("id", ""), monitor.index, monitor.now()
    if not id_:
        raise HTTPException(404, "the URL is missing a task ID")
    row, children = await index.task(id_), TaskFilter(parent=id_, sort="oldest")
    letter = result = None
    with anyio.move_on_after(STORE_S), suppress(StoreError, WireError):
        letter = await monitor.store.dlq.get(id_)
        # Also check the store, because the task's final history record may be delayed or lost.
        if row is None or row["state"] not in FINAL_STATES:
            result = await monitor.store.result(id_)
    return {
        "id": id_,
        "task": row,
        "result": result if result and (row is None or result.generation >= row["generation"]) else None,
        "letter": letter,
        "attempts": await index.attempts(id_),
        "running": next((each.running[id_] for _, _, each in monitor.executors if id_ in each.running), None),
        "parent": row and row["parent"] and await index.task(row["parent"]),
        "children": await index.search(children, now),
        "child_count": sum((await index.counts(children, now)).values()),
    }


async def queues(monitor: Monitor, query: Query) -> Values:
    shown = monitor.queues if query.get("all") else unfolded(monitor.queues)
    return {"rows": sorted(shown, key=lambda each: each.is_feed or not each.ready)}


async def workers(monitor: Monitor, _: Query) -> Values:
    running = [pair for _, _, each in monitor.executors for pair in each.running.items()]
    return {
        "running": sorted(running, key=lambda pair: pair[1].since),
        "machines": {node: each.machine for node, _, each in monitor.executors},
    }


async def letters(monitor: Monitor, query: Query) -> Values:
    wanted = parsed(query, DeadLetterFilter)
    found = await monitor.dead_letters(wanted)
    reasons = [(each, each.replace("_", " ")) for each in get_args(Reason)]
    return {"filter": wanted, "rows": found.rows, "total": found.by_queue.total(), "reasons": reasons}


async def letter(monitor: Monitor, query: Query) -> Values:
    operator = Operator(monitor.bus, monitor.store)
    entry = await operator.get(query.get("id", ""))
    found = await operator.read(entry)
    values: Values = {"entry": entry, "letter": found, "args": None, "body": None}
    try:
        its = task_of(found)
        args = with_sizes(bytes(its.args), its.binary)
        values["args" if len(args) <= BODY_BYTES else "body"] = monitor.redactor.shown(its.name, args[:BODY_BYTES])
    except WireError:
        if found.content_type.startswith("application/json"):  # Only JSON can be redacted.
            values["body"] = monitor.redactor.shown(found.name or "", found.body[:BODY_BYTES])
    return values


async def schedules(monitor: Monitor, query: Query) -> Values:
    wanted, client = parsed(query, Paged), ScheduleClient(monitor.store)
    ids = await client.ids()
    return {"filter": wanted, "total": len(ids), "rows": await client.get(ids[(wanted.page - 1) * ROWS :][:ROWS])}


async def messaging(monitor: Monitor, _: Query) -> Values:
    dead: Mapping[str | None, int] = {}
    with anyio.move_on_after(STORE_S), suppress(StoreError):
        dead = (await monitor.dead_letters(DeadLetterFilter())).by_queue
    return {
        "events": [each for each in monitor.queues if each.name.startswith((EVENTS_PREFIX, LIVE_PREFIX))],
        "calls": [each for each in monitor.queues if each.name.startswith(RPC_PREFIX)],
        "dead": dead,
    }


async def cluster(monitor: Monitor, _: Query) -> Values:
    return {"leader": monitor.leader, "changes": monitor.changes}


async def submit(monitor: Monitor, query: Query) -> Values:
    signatures = await monitor.signatures()
    return {"signatures": signatures, "chosen": signatures.get(query.get("task", ""))}
