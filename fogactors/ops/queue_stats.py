"""Read queue lengths and message rates from the broker.

For RabbitMQ, the data comes from the management API. If the API is unavailable, passive declares provide the lengths
and consumer counts. `fogactors up` provides the data through an RPC service that it runs alongside its store.
"""

from collections import deque
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from fnmatch import fnmatchcase
from functools import partial
from itertools import takewhile
from typing import Any, Final

import anyio
import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fogactors.bus.base import Message
from fogactors.bus.management import Management
from fogactors.core.loops import every
from fogactors.core.scopes import background
from fogactors.embedded.broker import MemoryBroker, QueueDepth
from fogactors.errors import (
    AccessRefused,
    BusUnavailable,
    CallTimeout,
    ConfigError,
    NoSuchService,
    QueueFull,
    QueueMissing,
    StoreError,
    Unroutable,
)
from fogactors.features.history.unfinished import UnfinishedTasks
from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.features.messaging.rpc_client import RPCClient
from fogactors.features.messaging.rpc_server import RPCServer
from fogactors.features.messaging.session import Session
from fogactors.ops.fleet import WORKER, Fleet
from fogactors.ops.queue_contents import with_contents
from fogactors.ops.queues import NO_HISTORY, NO_STORE, Queues, QueueState, merged, with_full_workers
from fogactors.ops.topology import open_management
from fogactors.runtime.config.topology import topology_of
from fogactors.runtime.connect import Clients, routes_of
from fogactors.store import PAUSED_QUEUES, placements_key
from fogactors.util.clock import loop_time, utc_now
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.messages import PRIORITIES, UTC
from fogactors.wire.monitoring import Heartbeat, LimitBacklog
from fogactors.wire.redaction import Redactor
from fogactors.wire.topology import (
    DLQ,
    REPLICAS,
    RPC_PREFIX,
    delayed_s,
    due_queue,
    fog_topology,
    is_delay_queue,
)
from fogactors.wire.work import work_queue

QUEUES: Final = "fogactors.queues"
"""The RPC service through which `fogactors up` reports its queue statistics."""
MEASURE_S: Final = 1.0
REPLY_TIMEOUT_S: Final = 10.0
STORE_S: Final = 5.0
"""The timeout for reading the paused queues, heartbeats and limits. It applies separately to reading the history."""
AGED: Final = 20
"""The maximum number of RabbitMQ queues for which the age of the oldest message is estimated.

The longest queues are chosen. Each estimate takes one or two management API requests.
"""
SAMPLES: Final = ((600, 5), (3600, 60))
"""RabbitMQ's default sample retention, as pairs of maximum age and sampling interval in seconds."""
_CALLS: Final = f"{RPC_PREFIX}fogactors."
"""The name prefix of the RPC queues that `fogactors up` serves."""


async def read_queues(clients: Clients, names: Sequence[str] = (), history: UnfinishedTasks | None = None) -> Queues:
    """Return all queues on the broker, or only those that match the given names or patterns.

    Pass `history` if the counts will be shown. See `fogactors.ops.queue_contents`.

    Raises:
        BusUnavailable: The broker does not respond.
        AccessRefused: The broker rejected the login.
        ConfigError: A name contains a wildcard, and the broker's queues cannot be listed.
    """
    settings = clients.settings
    try:
        if settings.uses_up:
            report = await _read_embedded(settings.bus.url)
        else:
            report = await _read_rabbitmq(clients, names)
    except (BusUnavailable, AccessRefused, NoSuchService, CallTimeout) as error:
        report = await _by_declares(clients, names, reason=str(error))
    except QueueFull:  # `fogactors up` rejects every message if its disk is full.
        report = await _by_declares(clients, names, reason="the broker rejects messages")
        report = replace(report, journal_error=await _read_journal_error(clients))

    paused: frozenset[str] = frozenset()
    beats: list[Heartbeat] = []
    limits: tuple[LimitBacklog, ...] = ()
    try:
        with anyio.fail_after(STORE_S):
            store = await clients.open_store(allow_unsafe=True)
            paused = await store.members(PAUSED_QUEUES)
            beats = await store.heartbeats(prune=False)
            limits = await limit_backlogs(store)
    except StoreError, TimeoutError:
        report = _with_note(report, NO_STORE)
        history = None

    tiers = tuple(tier.name for tier in settings.tiers)
    system = {queue.name for queue in fog_topology(tiers).queues}
    states = [replace(_with_limited(queue, limits), is_paused=queue.name in paused) for queue in report.queues]
    queues, delayed = merged(states, system)
    queues = with_full_workers(queues, Fleet(tiers, tuple(beats)))
    report = replace(report, queues=queues, delayed=delayed, limits=limits)
    if history is not None:
        try:
            with anyio.fail_after(STORE_S):
                report = await with_contents(report, clients.store, history, tiers)
        except StoreError, TimeoutError:
            report = _with_note(report, NO_HISTORY)

    if names:
        report = _selected(report, names)
    redactor = Redactor(settings.console.hide)
    stopped = {queue.name for queue in report.queues if queue.is_stopped}
    busy = [backlog for backlog in report.limits if backlog.waiting or backlog.is_partial]
    return replace(report, limits=tuple(_to_show(backlog, redactor, stopped) for backlog in busy))


def _with_note(report: Queues, note: str) -> Queues:
    return replace(report, note="; ".join(filter(None, (report.note, note))))


def _with_limited(queue: QueueState, limits: Sequence[LimitBacklog]) -> QueueState:
    """Add a queue's tasks that are suspended or waiting in fair queues."""
    own = [backlog for backlog in limits if backlog.queues.get(queue.name)]
    ages_s = [queue.oldest_s, *(backlog.oldest_s for backlog in own)]
    oldest_s = max((age_s for age_s in ages_s if age_s is not None), default=None)
    limited = sum(backlog.queues[queue.name] for backlog in own)
    suspended = sum(backlog.suspended.get(queue.name, 0) for backlog in limits)
    return replace(queue, limited=limited, suspended=suspended, oldest_s=oldest_s)


def _selected(report: Queues, names: Sequence[str]) -> Queues:
    queues = tuple(queue for queue in report.queues if _matches(queue.name, names))
    limits = tuple(backlog for backlog in report.limits if any(_matches(queue, names) for queue in backlog.queues))
    return replace(report, queues=queues, delayed=0, limits=limits)


def _to_show(backlog: LimitBacklog, redactor: Redactor, stopped: set[str]) -> LimitBacklog:
    """Remove the estimates if one of the backlog's queues is stopped, and the values that match `[console] hide`."""
    keys = list(backlog.keys)
    if not stopped.isdisjoint(backlog.queues):
        backlog = replace(backlog, wait_s=None)
        keys = [replace(key, wait_s=None) for key in keys]
    for index, key in enumerate(keys):
        per = key.key.partition("=")[0]
        if any(redactor.hides("", name) for name in per.split(".")):  # Any task may use a shared limit.
            keys[index] = replace(key, key=f"{per}=(hidden)")
    return replace(backlog, keys=tuple(keys))


def _matches(queue: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(queue, pattern) for pattern in patterns)


def _with_consumers(queues: Iterable[QueueState], consumers: Iterable[tuple[str, str]]) -> list[QueueState]:
    names: dict[str, set[str]] = {}
    for queue, name in consumers:
        # Each fogactors client has one connection for publishing and one for consuming. List both under one name.
        names.setdefault(queue, set()).add(name.removesuffix(" (consume)"))
    updated = list(queues)
    for index, state in enumerate(updated):
        if state.consumers:
            updated[index] = replace(state, consumed_by=tuple(sorted(names.get(state.name, ()))))
    return updated


# -- RabbitMQ


async def _read_rabbitmq(clients: Clients, names: Sequence[str]) -> Queues:
    settings = clients.settings
    async with open_management(settings) as management:
        rows = await management.queues()
        if rows and not any("messages_ready" in row for row in rows):
            # Statistics are disabled, or the queues are only seconds old. Exclusive queues cannot be inspected.
            listed = [row["name"] for row in rows if _matches(row["name"], names) and not row.get("exclusive")]
            return await _by_declares(clients, listed, reason=f"{management} returned no queue statistics")
        consumers = await management.consumers()
        members = {row["name"]: row.get("members") for row in await management.members()}
        for row in rows:
            row["members"] = members.get(row["name"])
        topology = topology_of(settings)
        states = [state_of_row(row, is_ours=topology.has_queue(row["name"])) for row in rows]
        queues = _with_consumers(states, consumers)
        waiting = [queue for queue in queues if queue.ready and not (queue.is_feed or delayed_s(queue.name))]
        longest = sorted(waiting, key=lambda queue: -queue.ready)[:AGED]
        ages = {queue.name: await _estimate_oldest(management, queue.name) for queue in longest}
        return Queues(queues=tuple(replace(queue, oldest_s=ages.get(queue.name)) for queue in queues))


async def _estimate_oldest(management: Management, queue: str) -> float | None:
    oldest_s = 0.0
    with suppress(AccessRefused):  # The queue was deleted in the meantime.
        for age_s, every_s in SAMPLES:
            samples = await management.samples(queue, age_s, every_s)
            oldest_s = max(oldest_s, oldest_s_of(samples))
            if oldest_s < age_s - 2 * every_s:
                break
    return oldest_s or None


def oldest_s_of(row: Mapping[str, Any]) -> float:
    """Estimate a lower bound on the age of a queue's oldest message, in seconds, from management API samples.

    RabbitMQ does not report the age for quorum queues, and peeking at the message would count as a delivery. Instead,
    this function compares each past queue length with the number of deliveries since that sample. If the length is
    greater, at least one message from that time is still queued.
    """
    lengths: list[dict[str, int]] = row.get("messages_ready_details", {}).get("samples", [])
    counts: list[dict[str, int]] = row.get("message_stats", {}).get("deliver_get_details", {}).get("samples", [])
    delivered_since = {count["timestamp"]: counts[0]["sample"] - count["sample"] for count in counts}
    waited = list(takewhile(lambda length: length["sample"] > delivered_since.get(length["timestamp"], 0), lengths))
    if not waited:
        return 0.0
    return (waited[0]["timestamp"] - waited[-1]["timestamp"]) / 1000


def state_of_row(row: Mapping[str, Any], *, is_ours: bool = True) -> QueueState:
    """Return the state of a queue from its management API row. `is_ours` is false if another application owns it."""
    policy: dict[str, Any] = row.get("effective_policy_definition") or {}  # The API returns [] if there is no policy.
    arguments: dict[str, Any] = row.get("arguments") or {}
    lengths = [limit for limit in (policy.get("max-length"), arguments.get("x-max-length")) if limit is not None]
    overflow = policy.get("overflow") or arguments.get("x-overflow")
    group_size = arguments.get("x-quorum-initial-group-size") or arguments.get("x-initial-cluster-size")
    members: list[str] = row.get("members") or []
    return QueueState(
        name=row["name"],
        ready=row.get("messages_ready", 0),
        held=row.get("messages_unacknowledged", 0),
        delayed=row.get("messages_dlx", 0),
        consumers=row.get("consumers", 0),
        in_per_s=_rate(row, "publish"),
        out_per_s=_rate(row, "ack") + _rate(row, "deliver_no_ack") + _rate(row, "get_no_ack"),
        max_length=min(lengths, default=None),
        ready_bytes=row.get("message_bytes_ready", 0),
        max_bytes=policy.get("max-length-bytes"),
        drops_oldest=bool(lengths) and overflow != "reject-publish",
        consumer_timeout_s=policy.get("consumer-timeout", 0) / 1000 or None,
        members=tuple(members) if is_ours else (),
        wanted_members=group_size or REPLICAS,
    )


def _rate(row: Mapping[str, Any], what: str) -> float:
    return float(row.get("message_stats", {}).get(f"{what}_details", {}).get("rate", 0.0))


async def _by_declares(clients: Clients, names: Sequence[str], *, reason: str) -> Queues:
    """Inspect queues by declaring them in AMQP's passive mode, which does not create them.

    This requires the queue names, so it covers only `names`, configured queues and the queues of services with a
    running worker. `reason` explains why the broker's statistics are unavailable.
    """
    candidates = [queue.name for queue in topology_of(clients.settings).queues if queue.type == "quorum"]
    with suppress(StoreError):
        store = await clients.open_store(allow_unsafe=True)
        beats = await store.heartbeats()
        services = [beat.role.removeprefix(WORKER) for beat in beats if beat.role.startswith(WORKER)]
        candidates += [work_queue(service, priority) for service in services for priority in PRIORITIES]
        for service in sorted({service for beat in beats for service in beat.services}):
            for placement in sorted(await store.members(placements_key(service))):
                candidates += routes_of(clients.settings, service).queues_of(placement)
    candidates += names
    candidates += [due_queue(name) for name in candidates if not is_delay_queue(name)]

    states: list[QueueState] = []
    bus = await clients.open_bus()
    lacks_dlq = False
    for name in dict.fromkeys(candidates):
        try:
            info = await bus.inspect(name)
            states.append(QueueState(name=name, ready=info.ready, consumers=info.consumers))
        except QueueMissing:
            if name == DLQ:
                lacks_dlq = True
        except AccessRefused:
            continue  # A restricted user cannot see all queues.
        except Unroutable as error:  # A pattern is not a valid queue name.
            raise ConfigError(f"cannot list the queues that match {name!r}; specify full names ({reason})") from error
    return Queues(queues=tuple(states), note=f"the other columns are unknown: {reason}", lacks_dlq=lacks_dlq)


# -- `fogactors up`


class Measure(Struct, frozen=True):
    """A request for the queue statistics."""


@asynccontextmanager
async def serving_queues(session: Session, broker: MemoryBroker) -> AsyncGenerator[None]:
    """Serve requests for an embedded broker's queue statistics. The rates cover the last one or two samples."""
    samples = deque([(loop_time(), broker.depths())], maxlen=2)

    def sample() -> None:
        samples.append((loop_time(), broker.depths()))

    async def measure(_: Measure) -> Queues:
        started_at, before = samples[0]
        passed_s = max(MEASURE_S, loop_time() - started_at)
        # Exclude the internal RPC queues, so that this request is not counted.
        depths = {name: depth for name, depth in broker.depths().items() if not name.startswith(_CALLS)}
        queues = [_measured(before.get(name), after, passed_s) for name, after in depths.items()]
        for index, queue in enumerate(queues):
            if not queue.is_feed:
                queues[index] = replace(queue, oldest_s=_waited_s(broker.head(queue.name)))
        queues = _with_consumers(queues, broker.consumers())
        journal_error = broker.journal.last_error if broker.journal else ""
        return Queues(queues=tuple(queues), journal_error=journal_error)

    async with background(partial(every, MEASURE_S, sample)), RPCServer(session, QUEUES, concurrency=100) as server:
        server.register_handler(measure)
        await server.start()
        yield


def _measured(before: QueueDepth | None, after: QueueDepth, passed_s: float) -> QueueState:
    arrived = after.taken
    growth = _length(after)
    if before is not None:
        arrived -= before.taken
        growth -= _length(before)
    return QueueState(
        name=after.name,
        ready=after.ready,
        held=after.unsettled,
        delayed=after.stalled,
        consumers=after.consumers,
        in_per_s=arrived / passed_s,
        out_per_s=max(0, arrived - growth) / passed_s,
        max_length=after.max_length,
        ready_bytes=after.ready_bytes,
        max_bytes=after.max_bytes,
        drops_oldest=after.drops_oldest and after.max_length is not None,
    )


class _Times(Struct):
    """The timestamp fields of a task, call or event."""

    not_before: UTC | None = None
    created: UTC | None = None
    timestamp: UTC | None = None


def _waited_s(message: Message | None) -> float | None:
    """Return the seconds since a message was created or became due, or `None` if it has no timestamp."""
    if message is None:
        return None
    with suppress(*BAD_VALUE):
        times = msgspec.json.decode(message.body, type=_Times)
        since = times.not_before or times.created or times.timestamp
        if since:
            return max(0.0, (utc_now() - since).total_seconds())
    return None


def _length(depth: QueueDepth) -> int:
    return depth.ready + depth.unsettled + depth.stalled


async def _read_journal_error(clients: Clients) -> str:
    """Ask the store why `fogactors up` rejects messages, because an AMQP nack has no reason."""
    with anyio.move_on_after(STORE_S), suppress(StoreError):
        store = await clients.open_store(allow_unsafe=True)
        info: bytes = await store.transport.command("inspect the store", "INFO", durable=False)
        return info.decode(errors="replace").partition("journal_error:")[2].partition("\r\n")[0]
    return ""


async def _read_embedded(url: str) -> Queues:
    async with RPCClient(url, name="fogactors queues") as client:
        return await client.call(QUEUES, Measure(), returns=Queues, timeout=REPLY_TIMEOUT_S)
