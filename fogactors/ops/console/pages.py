"""The console's read-only pages. Each function returns the values for the template with the same name."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, TypeVar, get_args

import anyio
import msgspec
from starlette.exceptions import HTTPException

from fogactors.errors import BusError, ConfigError, StoreError, WireError
from fogactors.features.actors.store import is_outbox
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.ops.activity import activity_of
from fogactors.ops.actors import list_keys, no_actor, report
from fogactors.ops.console.charts import charts_of
from fogactors.ops.console.monitor import DeadLetterFilter, Monitor
from fogactors.ops.console.task_stream import StreamFilter, read_stream
from fogactors.ops.console.timeline import Axis, Lane, group_bars_of, lane_of
from fogactors.ops.dlq import Operator, task_of
from fogactors.ops.index import FAILURES, FINAL_STATES, ROWS, Paged, Row, StepFilter, TaskFilter
from fogactors.ops.problems import Area
from fogactors.ops.queues import unfolded
from fogactors.ops.trees import trees_by_process
from fogactors.runtime.observe.trees import flatten
from fogactors.store.breaker import within
from fogactors.store.results import holder_of
from fogactors.tasks.payloads.references import Reference, find_references
from fogactors.wire.binary import with_sizes
from fogactors.wire.calls import brief
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import ControlReply, Reason, TaskResult
from fogactors.wire.topology import EVENTS_PREFIX, LIVE_PREFIX, RPC_PREFIX

if TYPE_CHECKING:
    from fogactors.features.flows.model import FlowState, StepStatus

T = TypeVar("T")
Query = Mapping[str, str]
Values = dict[str, Any]
View = Callable[[Monitor, Query], Awaitable[Values]]

WINDOWS_S: Final = {"5m": 300, "15m": 900, "1h": 3600, "6h": 6 * 3600, "24h": 24 * 3600}
PROBLEM_PAGES: Final[dict[Area, str]] = {
    "servers": "/cluster",
    "nodes": "/workers",
    "queues": "/queues",
    "actors": "/actors",
    "schedules": "/schedules",
    "dead_letters": "/letters",
}
STORE_S: Final = 1.0
"""The timeout in seconds for optional store queries. On timeout, the page is rendered without the store's data."""
FLOW_STORE_S: Final = 3.0
"""The timeout in seconds for the store queries of the flow page, which needs more queries than other pages."""
ACTOR_MESSAGES: Final = 20
BODY_BYTES: Final = 65_536
"""The display limit for the body of a dead letter, in bytes. Larger arguments cannot be edited in the console."""


def parsed(query: Query, kind: type[T]) -> T:
    """Parse a URL query into a filter. Raises `ConfigError`."""
    try:
        return msgspec.convert({key: value for key, value in query.items() if value}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the URL contains an invalid filter: {error}") from None


def flow_of(task_id: str) -> str:
    """Return the flow ID in the ID of a flow, a step or an error handler, or an empty string for any other ID."""
    start, found, rest = task_id.rpartition(FLOW)
    return start + found if found and rest[:1] in ("", ".") else ""


async def overview(monitor: Monitor, query: Query) -> Values:
    window = query["window"] if query.get("window") in WINDOWS_S else "15m"
    return {
        "map": monitor.system_map(),
        "window": window,
        "windows": WINDOWS_S,
        "charts": await charts_of(monitor, WINDOWS_S[window]),
        "names": await monitor.index.totals(monitor.now() - WINDOWS_S[window], by="name"),
        "waiting": sum(each.ready for each in monitor.queues if not each.is_feed),
        "oldest_s": max((each.oldest_s or 0 for each in monitor.queues), default=0),
        "running": sum(each.load.running for _, _, each in monitor.executors),
    }


async def timeline(monitor: Monitor, query: Query) -> Values:
    wanted = parsed(query, StreamFilter)
    stream = await read_stream(monitor.index, wanted, monitor.running_tasks(), monitor.now())
    return {"filter": wanted, "stream": stream}


async def node(monitor: Monitor, query: Query) -> Values:
    name = query.get("name")
    if not name:
        raise HTTPException(404, "the URL is missing a node name")
    system = monitor.system_map()
    if system is None or monitor.snapshot is None:
        return {"name": name, "card": None}
    cards = (*system.workers, *system.sites, *system.others)
    return {
        "name": name,
        "card": next((card for card in cards if card.name == name), None),
        "state": next((state for state in monitor.snapshot.nodes or () if state.name == name), None),
        "roles": [beat.role for beat in monitor.snapshot.processes or () if beat.node == name],
        "report": monitor.snapshot.sites.get(name),
    }


async def tasks(monitor: Monitor, query: Query) -> Values:
    wanted = parsed(query, TaskFilter)
    now = monitor.now()
    counts = await monitor.index.counts(wanted, now)
    total = counts.get(wanted.state, 0) if wanted.state else sum(counts.values())
    return {"filter": wanted, "counts": counts, "total": total, "rows": await monitor.index.search(wanted, now)}


async def task(monitor: Monitor, query: Query) -> Values:
    id_ = query.get("id", "")
    index = monitor.index
    now = monitor.now()
    if not id_:
        raise HTTPException(404, "the URL is missing a task ID")
    row = await index.task(id_)
    children = TaskFilter(parent=id_, sort="oldest")
    letter = result = None
    with anyio.move_on_after(STORE_S), suppress(StoreError, WireError):
        letter = await DeadLetterIndex(monitor.store).get(id_)
        # Also check the store, because the task's final history record may be delayed or lost.
        if row is None or row["state"] not in FINAL_STATES:
            result = await monitor.store.result(id_)
    running = next((each.running[id_] for _, _, each in monitor.executors if id_ in each.running), None)
    activity = None
    if running is not None:
        with anyio.move_on_after(STORE_S), suppress(BusError):
            activity = await activity_of(
                monitor.commands, "stack" if "stack" in query else "logs", id_, monitor.redactor
            )
    return {
        "id": id_,
        "task": row,
        "downloads": downloads_of(row),
        "activity": activity,
        "result": result if result and (row is None or result.generation >= row["generation"]) else None,
        "original": holder_of(result),
        "letter": letter,
        "attempts": await index.attempts(id_),
        "running": running,
        "parent": row and row["parent"] and await index.task(row["parent"]),
        "children": await index.search(children, now),
        "child_count": sum((await index.counts(children, now)).values()),
    }


def downloads_of(task: Row | None) -> list[Reference]:
    """Return the files and binary values of a task that `[console] hide` has left visible.

    A large JSON value is not offered, because it may contain hidden keys.
    """
    text = f"{task['args']} {task['value']}" if task else ""
    return [each for each in find_references(text.encode(errors="replace")) if each.kind != "json"]


async def flow(monitor: Monitor, query: Query) -> Values:
    wanted = parsed(query, StepFilter)
    index = monitor.index
    now = monitor.now()
    if not wanted.id.endswith(FLOW):
        raise HTTPException(404, "the URL is missing a flow ID")
    # Read the history first, so that the store's states are never older than its records.
    row = await index.task(wanted.id)
    groups = await index.step_groups(wanted.id, now)
    tasks = await index.steps(wanted, now)
    handlers = await index.handlers(wanted.id, now)
    counts = await index.step_counts(wanted, now)
    stored = await _read_flow(monitor, wanted, [*tasks, *handlers])
    values = _flow_summary(row, groups, stored, now)

    async def lanes(rows: list[Row], steps: Mapping[str, StepStatus]) -> list[Lane]:
        known = {each["id"]: each for each in rows}
        ids = sorted({*known, *steps}, key=lambda id_: (len(id_), id_)) if steps else list(known)
        return [lane_of(id_, steps.get(id_), known.get(id_), await index.attempts(id_), now) for id_ in ids]

    step_lanes = await lanes(tasks, stored.steps)
    handler_lanes = await lanes(handlers, {})
    group_bars = [group_bars_of(each, now) for each in groups]
    everything = sum(counts.values())
    if wanted.numbers:  # This view also lists the steps that are not in the history.
        everything = max(everything, stored.state.steps if stored.state else 0)
        total = max([everything, *(each["last"] for each in groups)])
    else:
        total = counts.get(wanted.state, 0) if wanted.state else everything
    return values | {
        "id": wanted.id,
        "filter": wanted,
        "flow": row,
        "stored": stored.state,
        "store_error": stored.error,
        "letters": stored.letters,
        "counts": {"": everything}
        | ({wanted.state: 0} if wanted.state and wanted.state not in counts else {})
        | counts,
        "total": total,
        "groups": list(zip(groups, group_bars, strict=True))[:ROWS],
        "group_axis": Axis(values["created"], chain(*group_bars, *(each.bars for each in handler_lanes))),
        "handlers": handler_lanes,
        "steps": step_lanes,
        "axis": Axis(values["created"], chain(*(each.bars for each in step_lanes))),
    }


@dataclass(slots=True)
class _StoredFlow:
    """The store's data for a flow's page. `letters` holds the IDs of the listed tasks that have a dead letter."""

    state: FlowState | None = None
    result: TaskResult | None = None
    steps: dict[str, StepStatus] = field(default_factory=dict[str, Any])
    letters: set[str] = field(default_factory=set[str])
    outcome: str = ""
    error: str = ""


async def _read_flow(monitor: Monitor, wanted: StepFilter, rows: list[Row]) -> _StoredFlow:
    from fogactors.features.flows.reports import state_of  # Only this page needs flows.
    from fogactors.features.flows.store import FlowStore

    store = monitor.store
    found = _StoredFlow()

    async def read() -> None:
        found.state, found.result = await FlowStore(store).state(wanted.id), await store.result(wanted.id)
        if found.state and (numbers := wanted.numbers):
            ids = {f"{wanted.id}.{number}" for number in numbers}
            found.steps = {
                it.task_id: it for it in await FlowStore(store).steps(wanted.id, numbers[0]) if it.task_id in ids
            }
        for row in rows:
            if row["state"] in FAILURES and await DeadLetterIndex(store).get(row["id"]):
                found.letters.add(row["id"])

    try:
        await within(FLOW_STORE_S, read())
    except (StoreError, WireError) as error:
        found.error = str(error)
    found.outcome = state_of(found.state, found.result)
    return found


def _flow_summary(row: Row | None, groups: list[Row], stored: _StoredFlow, now: float) -> Values:
    """Return a flow's name, state and times from the most reliable source. The state is empty for an unknown flow."""
    name = ""
    state = "unknown" if groups else ""
    failure = ""
    finished = None
    created = min((each["created"] for each in groups), default=now)
    if row:
        name = row["name"]
        state = row["state"]
        failure = row["error"]
        created = row["created"]
        finished = row["at"] if state in FINAL_STATES else None
    if stored.state:
        name = stored.state.head.name
        created = stored.state.head.created.timestamp()
    if stored.result:
        failure = brief(stored.result.error)
        finished = stored.result.finished.timestamp()
    elif stored.state and stored.state.end is None:
        failure = ""
    state = stored.outcome or state or ("unknown" if stored.state else "")
    until = now if state == "running" else finished
    duration_s = None if until is None else until - created
    return {"name": name, "state": state, "failure": failure, "created": created, "duration_s": duration_s}


async def queues(monitor: Monitor, query: Query) -> Values:
    shown = monitor.queues if query.get("all") else unfolded(monitor.queues)
    return {"rows": sorted(shown, key=lambda each: each.is_feed or not each.ready)}


async def workers(monitor: Monitor, _: Query) -> Values:
    running = [pair for _, _, each in monitor.executors for pair in each.running.items()]
    return {"running": sorted(running, key=lambda pair: pair[1].since)}


async def trees(monitor: Monitor, query: Query) -> Values:
    if not (node := query.get("node")):
        raise HTTPException(404, "the URL is missing a node name")
    replies: list[ControlReply] = []
    bus_error = ""
    try:
        replies = await monitor.commands.ask("tree", node=node)
    except BusError as error:
        bus_error = str(error)
    heartbeats = monitor.snapshot.processes if monitor.snapshot else None
    return {
        "node": node,
        "bus_error": bus_error,
        "processes": [(each, list(flatten(each.roots))) for each in trees_by_process(replies)],
        "heartbeats": sum(each.node == node for each in heartbeats or ()),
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


async def actors(monitor: Monitor, query: Query) -> Values:
    chosen = query.get("name", "")
    return {"chosen": chosen, "keys": await list_keys(monitor.store, chosen, ROWS + 1) if chosen else []}


async def actor(monitor: Monitor, query: Query) -> Values:
    if (address := query.get("id", "")).count("/") < 2:
        raise HTTPException(404, "enter an actor's address, such as shop/Cart/alice")
    if (found := await report(monitor.store, address, ACTOR_MESSAGES)) is None:
        raise HTTPException(404, no_actor(address))

    def shown(text: str) -> str:
        # Apply the patterns of all tasks, because a state can hold a copy of any argument.
        return monitor.redactor.shown("", text.encode()[:BODY_BYTES])

    return {
        "actor": found,
        "shown": shown,
        # An outbox can hold dead letters, whose bodies are base64 and therefore cannot be redacted.
        "is_outbox": is_outbox(address),
        "skip_command": shlex.join(["fogactors", "actor", "skip", address]),
    }


async def schedules(monitor: Monitor, query: Query) -> Values:
    wanted = parsed(query, Paged)
    client = ScheduleClient(monitor.store)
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
