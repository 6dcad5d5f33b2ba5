"""Collect what an operator has to know of an installation: its broker, store, processes, queues and dead letters.

`read_status` asks for it, and `fogactors.ops.problems` judges it. What does not answer is itself a fact.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

import anyio
from msgspec import Struct, field

from fogactors.bus import Bus
from fogactors.config.settings import Settings
from fogactors.errors import AccessRefused, BusUnavailable, ConfigError, StoreUnavailable
from fogactors.messages import Heartbeat
from fogactors.ops.dlq import Selection, find
from fogactors.ops.queues import Queues, read_queues
from fogactors.ops.topology import open_management
from fogactors.runtime.connect import Clients, connect
from fogactors.store import Store
from fogactors.store.dlq import DeadLetterEntry

CONNECT_S: Final = 3.0
"""Time for the broker's connection. Somebody waits for the answer, and `[bus] boot_wait_s` is for programs."""
LAST_ERRORS: Final = 3
MIB: Final = 1 << 20
UP: Final = "fogactors up"


class BrokerNode(Struct, frozen=True, kw_only=True):
    """A member of the RabbitMQ cluster. `alarms`: what it is short of, `memory` or `disk`."""

    name: str
    running: bool
    alarms: tuple[str, ...] = ()
    data_dir: str = ""


class BrokerStatus(Struct, frozen=True, kw_only=True):
    """The broker.

    Attributes:
        address: Its hosts, and the virtual host or the database.
        kind: The program and its version.
        error: Why it cannot be reached; empty: it can.
        nodes: The members of the cluster; empty: unknown, or `fogactors up`.
    """

    address: str = field(name="place")
    kind: str = ""
    error: str = ""
    nodes: tuple[BrokerNode, ...] = ()


class StoreStatus(Struct, frozen=True, kw_only=True):
    """The store.

    Attributes:
        address: Its hosts, and the virtual host or the database.
        kind: The program and its version.
        error: Why it cannot be reached; empty: it can.
        write_error: Why it takes no writes; empty: it does.
        role: `master` or `slave`, as Redis says; `None`: unknown, as in the other fields.
        used_mb, max_mb: Its memory, and how much it may take; 0: as much as there is.
        eviction: Redis' `maxmemory-policy`.
        append_only: Redis' `appendonly`: whether it writes its data to disk.
        sync: Redis' `appendfsync`.
    """

    address: str = field(name="place")
    kind: str = ""
    error: str = ""
    write_error: str = field(default="", name="refusal")
    role: str | None = None
    used_mb: float | None = None
    max_mb: float | None = None
    eviction: str | None = None
    append_only: bool | None = field(default=None, name="keeps")
    sync: str | None = None


class DeadLetterSummary(Struct, frozen=True, kw_only=True):
    """The dead letters that nobody has replayed or purged: how many, and the newest.

    `errors`: the newest letter of each of the last tasks that had one. `position`: of the index.
    """

    count: int = field(default=0, name="parked")
    last: DeadLetterEntry | None = None
    position: int | None = None
    errors: tuple[DeadLetterEntry, ...] = ()


class SystemStatus(Struct, frozen=True, kw_only=True):
    """An installation. `at`: by the store's clock. `None`: unknown, because the broker or the store does not answer."""

    at: datetime
    tiers: tuple[str, ...]
    broker: BrokerStatus
    store: StoreStatus
    queues: Queues | None = None
    processes: tuple[Heartbeat, ...] | None = None
    letters: DeadLetterSummary | None = None


async def read_status(
    settings: Settings, before: SystemStatus | None = None, bus: Bus | None = None, store: Store | None = None
) -> SystemStatus:
    """Ask the broker and the store at the same time.

    Args:
        before: The last facts, for what has not changed since.
        bus: An open broker client to use instead of a new one.
        store: A store client to use instead of a new one.

    Raises:
        AccessRefused: The broker refuses the login.
        ConfigError: The store does, or the settings name none.
    """
    if settings.store.url.startswith("memory:"):
        raise ConfigError("[store] url names no store; name the Redis of the workers, e.g. by FOGACTORS_STORE__URL")
    settings = replace(settings, bus=replace(settings.bus, boot_wait_s=min(CONNECT_S, settings.bus.boot_wait_s)))
    asked: list[tuple[BrokerStatus, Queues | None]] = []
    stored: list[tuple[StoreStatus, datetime, tuple[Heartbeat, ...] | None, DeadLetterSummary | None]] = []

    async def ask_broker() -> None:
        asked.append(await _read_broker(clients))

    async def ask_store() -> None:
        stored.append(await _read_store(clients, before and before.letters))

    async with connect(settings, "status", bus, store) as clients, anyio.create_task_group() as asking:
        asking.start_soon(ask_broker)
        asking.start_soon(ask_store)
    (broker, queues), (store_status, at, processes, letters) = asked[0], stored[0]
    return SystemStatus(
        at=at,
        tiers=tuple(tier.name for tier in settings.tiers),
        broker=broker,
        store=store_status,
        queues=queues,
        processes=processes,
        letters=letters,
    )


def _address(url: str) -> str:
    """Return a URL without its login and its options."""
    return url.partition("://")[2].rpartition("@")[2].partition("?")[0]


# -- the broker


async def _read_broker(clients: Clients) -> tuple[BrokerStatus, Queues | None]:
    settings = clients.settings
    address = _address(settings.bus.url)
    try:
        bus = await clients.open_bus()
        version = ".".join(map(str, bus.version))
        queues = await read_queues(clients)
    except BusUnavailable as error:
        return BrokerStatus(address=address, error=str(error)), None
    if settings.uses_up:
        return BrokerStatus(address=address, kind=UP), queues
    try:
        async with open_management(settings) as management:
            rows = await management.nodes()
    except (BusUnavailable, AccessRefused):  # the note of the queues says why
        return BrokerStatus(address=address, kind=f"RabbitMQ {version}"), queues
    version = next((row["rabbitmq_version"] for row in rows if "rabbitmq_version" in row), version)
    nodes = tuple(sorted(map(node_of_row, rows), key=lambda node: node.name))
    return BrokerStatus(address=address, kind=f"RabbitMQ {version}", nodes=nodes), queues


def node_of_row(row: Mapping[str, Any]) -> BrokerNode:
    """Return a member of the cluster from its row in the management API."""
    alarms = [what for what, key in (("memory", "mem_alarm"), ("disk", "disk_free_alarm")) if row.get(key)]
    return BrokerNode(
        name=row["name"], running=row.get("running", False), alarms=tuple(alarms), data_dir=row.get("db_dir", "")
    )


# -- the store


async def _read_store(
    clients: Clients, known: DeadLetterSummary | None
) -> tuple[StoreStatus, datetime, tuple[Heartbeat, ...] | None, DeadLetterSummary | None]:
    address, at = _address(clients.settings.store.url), datetime.now(UTC)
    processes: tuple[Heartbeat, ...] | None = None
    letters: DeadLetterSummary | None = None
    try:
        store = await clients.open_store()
        at = store.clock.now()
        status = await _describe(store, address, clients.settings.uses_up)
        with suppress(StoreUnavailable):  # a replica may refuse to forget old heartbeats
            processes = tuple(await store.heartbeats())
            letters = await _read_dead_letters(store, known)
    except StoreUnavailable as error:
        status = StoreStatus(address=address, error=str(error))
    return status, at, processes, letters


async def _describe(store: Store, address: str, is_embedded: bool) -> StoreStatus:
    write_error = ""
    try:
        await store.check_writable()
    except StoreUnavailable as error:
        write_error = str(error)
    if is_embedded:
        return StoreStatus(address=address, kind=UP, write_error=write_error)
    info = await store.transport.describe()
    return StoreStatus(
        address=address,
        kind=f"Redis {info.get('redis_version', '')}".strip(),
        write_error=write_error,
        role=info.get("role"),
        used_mb=_mb(info.get("used_memory")),
        max_mb=_mb(info.get("maxmemory")),
        eviction=info.get("maxmemory_policy"),
        append_only=bool(info["aof_enabled"]) if "aof_enabled" in info else None,
        sync=info.get("appendfsync"),
    )


def _mb(size: int | None) -> float | None:
    return None if size is None else round(size / MIB, 1)


async def _read_dead_letters(store: Store, known: DeadLetterSummary | None) -> DeadLetterSummary:
    position = await store.dlq.position()
    if known is not None and known.position == position:  # reading all letters takes a while
        return known
    count, newest = 0, dict[str | None, DeadLetterEntry]()
    async for letters in find(store, Selection()):
        count += len(letters)
        newest |= {entry.name: entry for entry in letters}
    errors = tuple(sorted(newest.values(), key=lambda entry: -entry.offset)[:LAST_ERRORS])
    return DeadLetterSummary(count=count, last=errors[0] if errors else None, position=position, errors=errors)
