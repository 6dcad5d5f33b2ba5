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


class BrokerStatus(Struct, kw_only=True):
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


class StoreStatus(Struct, kw_only=True):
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


class SystemStatus(Struct, kw_only=True):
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
    status = SystemStatus(
        at=datetime.now(UTC),
        tiers=tuple(tier.name for tier in settings.tiers),
        broker=BrokerStatus(address=_address(settings.bus.url)),
        store=StoreStatus(address=_address(settings.store.url)),
    )
    async with connect(settings, "status", bus, store) as clients, anyio.create_task_group() as readers:
        readers.start_soon(_read_broker, clients, status)
        readers.start_soon(_read_store, clients, status, before and before.letters)
    return status


def _address(url: str) -> str:
    """Return a URL without its login and its options."""
    return url.partition("://")[2].rpartition("@")[2].partition("?")[0]


# -- the broker


async def _read_broker(clients: Clients, status: SystemStatus) -> None:
    """Fill in `broker` and `queues`."""
    try:
        bus = await clients.open_bus()
        version = ".".join(map(str, bus.version))
        status.queues = await read_queues(clients)
    except BusUnavailable as error:
        status.broker.error = str(error)
        return
    if clients.settings.uses_up:
        status.broker.kind = UP
        return
    with suppress(BusUnavailable, AccessRefused):  # `Queues.note` reports the cause.
        async with open_management(clients.settings) as management:
            rows = await management.nodes()
        version = next((row["rabbitmq_version"] for row in rows if "rabbitmq_version" in row), version)
        status.broker.nodes = tuple(sorted(map(node_of_row, rows), key=lambda node: node.name))
    status.broker.kind = f"RabbitMQ {version}"


def node_of_row(row: Mapping[str, Any]) -> BrokerNode:
    """Return a member of the cluster from its row in the management API."""
    alarms = [what for what, key in (("memory", "mem_alarm"), ("disk", "disk_free_alarm")) if row.get(key)]
    return BrokerNode(
        name=row["name"], running=row.get("running", False), alarms=tuple(alarms), data_dir=row.get("db_dir", "")
    )


# -- the store


async def _read_store(clients: Clients, status: SystemStatus, known: DeadLetterSummary | None) -> None:
    """Fill in `at`, `store`, `processes` and `letters`."""
    try:
        store = await clients.open_store()
        status.at = store.clock.now()
        if clients.settings.uses_up:
            status.store.kind = UP
        else:
            status.store = _redis_status(status.store.address, await store.transport.describe())
    except StoreUnavailable as error:
        status.store.error = str(error)
        return
    try:
        await store.check_writable()
    except StoreUnavailable as error:
        status.store.write_error = str(error)
    with suppress(StoreUnavailable):  # A replica may reject the removal of old heartbeats.
        status.processes = tuple(await store.heartbeats())
        status.letters = await _read_dead_letters(store, known)


def _redis_status(address: str, info: Mapping[str, Any]) -> StoreStatus:
    return StoreStatus(
        address=address,
        kind=f"Redis {info.get('redis_version', '')}".strip(),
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
