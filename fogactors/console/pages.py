"""The console's read-only pages. Each function returns the values for the template with the same name."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final, get_args

import anyio
import msgspec
from starlette.exceptions import HTTPException

from fogactors.console.charts import charts_of
from fogactors.console.monitor import DeadLetterFilter, Monitor
from fogactors.console.task_stream import StreamFilter, read_stream
from fogactors.console.timeline import Axis, Lane, group_bars_of, lane_of
from fogactors.errors import BusError, ConfigError, DeadLetterMissing, StoreError, WireError
from fogactors.features.actors.store import is_outbox
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.features.deadletters.stream import displayed_error
from fogactors.features.history.index import FAILURES, FINAL_STATES, ROWS, Paged, Row, StepFilter, TaskFilter
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.features.steps.store import StepStore
from fogactors.ops.activity import activity_of
from fogactors.ops.actors import list_keys, no_actor, report
from fogactors.ops.dlq import Operator
from fogactors.ops.dlq_edit import task_of
from fogactors.ops.problems import Area
from fogactors.ops.queues import backlogs, unfolded
from fogactors.ops.trees import trees_by_process
from fogactors.payloads.references import MAX_INLINE_BYTES, Reference, find_inline_files, find_references, parse_inline
from fogactors.runtime.observe.trees import flatten
from fogactors.store.breaker import within
from fogactors.store.results import holder_of
from fogactors.tasks.executor.inspection import Signature
from fogactors.wire.binary import with_sizes
from fogactors.wire.exceptions import brief
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import ControlReply, Reason, TaskResult
from fogactors.wire.notes import without_contents
from fogactors.wire.secrets import Secrets
from fogactors.wire.topology import EVENTS_PREFIX, LIVE_PREFIX, RPC_PREFIX
lazy from fogactors.features.flows.model import FlowState, StepStatus
lazy from fogactors.features.flows.reports import state_of
lazy from fogactors.features.flows.store import FlowStore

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
REASONS: Final = [(reason, reason.replace("_", " ")) for reason in get_args(Reason)]
STORE_S: Final = 1.0
"""The timeout in seconds for optional store queries. On timeout, the page is rendered without the store's data."""
FLOW_STORE_S: Final = 3.0
"""The timeout in seconds for the store queries of the flow page, which needs more queries than other pages."""
ACTOR_MESSAGES: Final = 20
BODY_BYTES: Final = 65_536
"""The display limit for the body of a dead letter, in bytes. Larger arguments cannot be edited in the console."""


def parsed[T](query: Query, kind: type[T]) -> T:
    """Parse a URL query into a filter. Raises `ConfigError`."""
    try:
        return msgspec.convert({key: value for key, value in query.items() if value}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the URL contains an invalid filter: {error}") from None


def flow_of(task_id: str) -> str:
    """Return the flow ID in the ID of a flow, a step or an error handler, or an empty string for any other ID."""
    start, separator, rest = task_id.rpartition(FLOW)
    if separator and rest[:1] in ("", "."):
        return start + separator
    return ""


async def overview(monitor: Monitor, query: Query) -> Values:
    window = query.get("window", "")
    if window not in WINDOWS_S:
        window = "15m"
    waiting = backlogs(monitor.queues)
    since = monitor.now() - WINDOWS_S[window]
    outcomes = Counter[str]()
    outcomes_by_name = defaultdict[str, Counter[str]](Counter)
    for name, state, count in await monitor.index.outcomes(since):
        outcomes[state] += count
        outcomes_by_name[name]["failed" if state in FAILURES else state] += count
    return {
        "map": monitor.system_map(),
        "window": window,
        "windows": WINDOWS_S,
        "charts": await charts_of(monitor, WINDOWS_S[window]),
        "names": await monitor.index.totals(since, by="name"),
        "outcomes": outcomes,
        "outcomes_by_name": outcomes_by_name,
        "waiting": sum(queue.queued for queue in waiting),
        "oldest_s": max((queue.oldest_s or 0 for queue in waiting), default=0),
        "running": sum(reply.load.running for _, _, reply in monitor.executors),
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
    wanted = msgspec.structs.replace(wanted, name=await monitor.index.name_pattern(wanted.name))
    now = monitor.now()
    counts = await monitor.index.counts(wanted, now)
    total = sum(counts.values())
    if wanted.state:
        total = counts.get(wanted.state, 0)
    rows = await monitor.index.search(wanted, now)
    return {"filter": wanted, "counts": counts, "total": total, "rows": rows}


async def task(monitor: Monitor, query: Query) -> Values:
    id_ = query.get("id", "")
    index = monitor.index
    now = monitor.now()
    if not id_:
        raise HTTPException(404, "the URL is missing a task ID")
    row = await index.task(id_)

    letter = None
    letter_update = None
    result = None
    status = None
    with anyio.move_on_after(STORE_S), suppress(StoreError, WireError, BusError):
        if await StepStore(monitor.store).outline(id_):
            status = await monitor.tracker.where(id_, wait_s=0)
    with anyio.move_on_after(STORE_S), suppress(StoreError, WireError):
        letter = await DeadLetterIndex(monitor.store).get(id_)
        if letter is None and row and row["state"] in FAILURES:
            letter_update = await DeadLetterIndex(monitor.store).last_update(id_)
        # Also check the store, because the task's final history record may be delayed or lost.
        if row is None or row["state"] not in FINAL_STATES:
            result = await monitor.store.result(id_)
    original = holder_of(result)
    if result and row and result.generation < row["generation"]:
        result = None

    running = monitor.running(id_)
    activity = None
    if running is not None:
        command = "stack" if "stack" in query else "logs"
        with anyio.move_on_after(STORE_S), suppress(BusError):
            activity = await activity_of(monitor.commands, command, id_, monitor.redactor)

    attempts = await index.attempts(id_)
    parent = None
    if row and row["parent"]:
        parent = await index.task(row["parent"])
    child_filter = TaskFilter(parent=id_, sort="oldest")
    children = await index.search(child_filter, now)
    child_counts = await index.counts(child_filter, now)
    return {
        "id": id_,
        "task": row,
        "downloads": downloads_of(row) if letter else await _without_inline(monitor, downloads_of(row)),
        "activity": activity,
        "steps": status.steps if status else (),
        "wait_note": status.note if status and status.state == "waiting" else "",
        "result": result,
        "result_error": brief(result and result.error),
        "original": original,
        "letter": letter,
        "letter_update": letter_update,
        "attempts": attempts,
        "running": running,
        "parent": parent,
        "children": children,
        "child_count": sum(child_counts.values()),
    }


def downloads_of(task: Row | None) -> list[Reference]:
    """Return the files and binary values of a task that `[console] hide` has left visible.

    A large JSON value is not offered, because it may contain hidden keys.
    """
    if task is None:
        return []
    text = f"{task['args']} {task['value']}"
    return [reference for reference in find_references(text.encode(errors="replace")) if reference.kind != "json"]


async def _without_inline(monitor: Monitor, references: list[Reference]) -> list[Reference]:
    """Omit the small files that are not payloads. The console cannot read them from a queued message."""
    with anyio.move_on_after(STORE_S), suppress(StoreError):
        return [it for it in references if it.size > MAX_INLINE_BYTES or await monitor.payloads.index.find(it.id)]
    return references


async def inline_content(monitor: Monitor, task_id: str, reference: Reference) -> bytes | None:
    """Return the content of a file, if it is inline in the task's dead letter."""
    operator = Operator(monitor.bus, monitor.store)
    with suppress(DeadLetterMissing):
        dead_letter = await operator.read(await operator.get(task_id))
        for file in find_inline_files(dead_letter.body):
            inline = parse_inline(msgspec.json.decode(file))
            if inline and inline[0] == reference:
                return inline[1]
    return None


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
        by_id = {row["id"]: row for row in rows}
        ids = list(by_id)
        if steps:
            ids = sorted({*by_id, *steps}, key=lambda id_: (len(id_), id_))
        return [lane_of(id_, steps.get(id_), by_id.get(id_), await index.attempts(id_), now) for id_ in ids]

    step_lanes = await lanes(tasks, stored.steps)
    handler_lanes = await lanes(handlers, {})
    group_bars = [group_bars_of(group, now) for group in groups]

    everything = sum(counts.values())
    if wanted.numbers:  # This view also lists the steps that are not in the history.
        if stored.state:
            everything = max(everything, stored.state.steps)
        total = max([everything, *(group["last"] for group in groups)])
    elif wanted.state:
        total = counts.get(wanted.state, 0)
    else:
        total = everything
    state_counts = {"": everything}
    if wanted.state and wanted.state not in counts:
        state_counts[wanted.state] = 0
    state_counts |= counts

    return values | {
        "id": wanted.id,
        "filter": wanted,
        "flow": row,
        "stored": stored.state,
        "store_error": stored.error,
        "letters": stored.letters,
        "counts": state_counts,
        "total": total,
        "groups": list(zip(groups, group_bars, strict=True))[:ROWS],
        "group_axis": Axis(values["created"], chain(*group_bars, *(lane.bars for lane in handler_lanes))),
        "handlers": handler_lanes,
        "steps": step_lanes,
        "axis": Axis(values["created"], chain(*(lane.bars for lane in step_lanes))),
    }


@dataclass(slots=True)
class _StoredFlow:
    """The store's data for a flow's page. `letters` holds the IDs of the listed tasks that have a dead letter."""

    state: "FlowState | None" = None
    result: TaskResult | None = None
    steps: "dict[str, StepStatus]" = field(default_factory=dict[str, Any])
    letters: set[str] = field(default_factory=set[str])
    outcome: str = ""
    error: str = ""


async def _read_flow(monitor: Monitor, wanted: StepFilter, rows: list[Row]) -> _StoredFlow:
    store = monitor.store
    stored = _StoredFlow()

    async def read() -> None:
        flows = FlowStore(store)
        # Assign both values only after both reads, so that a timeout cannot leave a state without its result.
        state = await flows.state(wanted.id)
        stored.result = await store.result(wanted.id)
        stored.state = state
        numbers = wanted.numbers
        if state and numbers:
            ids = {f"{wanted.id}.{number}" for number in numbers}
            steps = await flows.steps(wanted.id, numbers[0])
            stored.steps = {step.task_id: step for step in steps if step.task_id in ids}
        for row in rows:
            if row["state"] in FAILURES and await DeadLetterIndex(store).get(row["id"]):
                stored.letters.add(row["id"])

    try:
        await within(FLOW_STORE_S, read())
    except (StoreError, WireError) as error:
        stored.error = str(error)
    stored.outcome = state_of(stored.state, stored.result)
    return stored


def _flow_summary(row: Row | None, groups: list[Row], stored: _StoredFlow, now: float) -> Values:
    """Return a flow's name, state and times from the most reliable source. The state is empty for an unknown flow."""
    name = ""
    state = "unknown" if groups or stored.state else ""
    failure = ""
    finished = None
    created = min((group["created"] for group in groups), default=now)
    if row:
        name = row["name"]
        state = row["state"]
        failure = row["error"]
        created = row["created"]
        if state in FINAL_STATES:
            finished = row["at"]
    if stored.state:
        name = stored.state.head.name
        created = stored.state.head.created.timestamp()
    if stored.result:
        failure = brief(stored.result.error)
        finished = stored.result.finished.timestamp()
    elif stored.state and stored.state.end is None:
        failure = ""

    state = stored.outcome or state
    duration_s = None
    if state == "running":
        duration_s = now - created
    elif finished is not None:
        duration_s = finished - created
    return {"name": name, "state": state, "failure": failure, "created": created, "duration_s": duration_s}


async def queues(monitor: Monitor, query: Query) -> Values:
    shown = list(monitor.queues)
    if not query.get("all"):
        shown = unfolded(shown)
    return {"rows": sorted(shown, key=lambda queue: queue.is_feed or not queue.queued)}


async def workers(monitor: Monitor, _: Query) -> Values:
    running = [pair for _, _, reply in monitor.executors for pair in reply.running.items()]
    redelivered = await monitor.index.redelivered([id_ for id_, _ in running])
    return {"running": sorted(running, key=lambda pair: pair[1].since), "redelivered": redelivered}


async def trees(monitor: Monitor, query: Query) -> Values:
    node = query.get("node")
    if not node:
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
        "processes": [(process, list(flatten(process.roots))) for process in trees_by_process(replies)],
        "heartbeats": sum(beat.node == node for beat in heartbeats or ()),
    }


async def letters(monitor: Monitor, query: Query) -> Values:
    wanted = parsed(query, DeadLetterFilter)
    wanted = msgspec.structs.replace(wanted, name=await monitor.index.name_pattern(wanted.name))
    page = await monitor.dead_letters(wanted)
    return {"filter": wanted, "rows": page.rows, "total": page.by_queue.total()}


async def letter(monitor: Monitor, query: Query) -> Values:
    operator = Operator(monitor.bus, monitor.store)
    entry = await operator.get(query.get("id", ""))
    dead_letter = await operator.read(entry)
    secrets = Secrets(dead_letter.name or "", dead_letter.body, using=monitor.redactor)
    error = displayed_error(dead_letter, monitor.redactor)
    values: Values = {"entry": entry, "letter": dead_letter, "error_info": error, "args": None, "body": None}
    try:
        task = task_of(dead_letter)
        args = with_sizes(without_contents(bytes(task.args)), task.binary)
        key = "args" if len(args) <= BODY_BYTES else "body"
        shown = Secrets(task.name, task.args, using=monitor.redactor).json(args[:BODY_BYTES])
        values[key] = shown.decode(errors="replace")
    except WireError:
        if dead_letter.content_type.startswith("application/json"):  # Only JSON can be redacted.
            values["body"] = secrets.json(dead_letter.body[:BODY_BYTES]).decode(errors="replace")
    return values


async def actors(monitor: Monitor, query: Query) -> Values:
    chosen = query.get("name", "")
    keys: list[str] = []
    if chosen:
        keys = await list_keys(monitor.store, chosen, ROWS + 1)
    return {"chosen": chosen, "keys": keys}


async def actor(monitor: Monitor, query: Query) -> Values:
    address = query.get("id", "")
    if address.count("/") < 2:
        raise HTTPException(404, "enter an actor's address, such as shop/Cart/alice")
    actor_report = await report(monitor.store, address, ACTOR_MESSAGES)
    if actor_report is None:
        raise HTTPException(404, no_actor(address))

    def shown(text: str) -> str:
        # Apply the patterns of all tasks, because a state can hold a copy of any argument.
        raw = text.encode()
        return Secrets("", raw, using=monitor.redactor).json(raw[:BODY_BYTES]).decode(errors="replace")

    return {
        "actor": actor_report,
        "shown": shown,
        # An outbox can hold dead letters, whose bodies are base64 and therefore cannot be redacted.
        "is_outbox": is_outbox(address),
        "skip_command": shlex.join(["fogactors", "actor", "skip", address]),
    }


async def schedules(monitor: Monitor, query: Query) -> Values:
    wanted = parsed(query, Paged)
    client = ScheduleClient(monitor.store)
    ids = await client.ids()
    rows = await client.get(ids[(wanted.page - 1) * ROWS : wanted.page * ROWS])
    return {"filter": wanted, "total": len(ids), "rows": rows}


async def messaging(monitor: Monitor, _: Query) -> Values:
    dead: Mapping[str | None, int] = {}
    with anyio.move_on_after(STORE_S), suppress(StoreError):
        page = await monitor.dead_letters(DeadLetterFilter())
        dead = page.by_queue
    return {
        "events": [queue for queue in monitor.queues if queue.name.startswith((EVENTS_PREFIX, LIVE_PREFIX))],
        "calls": [queue for queue in monitor.queues if queue.name.startswith(RPC_PREFIX)],
        "dead": dead,
    }


async def cluster(monitor: Monitor, _: Query) -> Values:
    return {"leader": monitor.leader, "changes": monitor.changes}


async def signature_for(monitor: Monitor, key: str) -> Signature:
    """Return the signature of the task `service/name`. Raises `ConfigError` or `BusError`."""
    signatures = await monitor.signatures()
    if key not in signatures:
        raise ConfigError("this task is not registered on any running worker; start a worker that defines it")
    return signatures[key]


async def submit(monitor: Monitor, query: Query) -> Values:
    if key := query.get("task"):
        return {"chosen": await signature_for(monitor, key)}
    return {"signatures": await monitor.signatures(), "chosen": None}
