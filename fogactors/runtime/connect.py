"""Provide a program's broker and store. Those inside the process are here, RabbitMQ and Redis in `remote`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final, Protocol

from fogactors.bus import Bus, MemoryBroker, MemoryBus, QueueDepth
from fogactors.bus.embedded.registry import attended, embedded_broker
from fogactors.config.settings import Settings
from fogactors.config.topology import topology_of
from fogactors.journal import Journal
from fogactors.store import Keyspace, MemoryStore, Store
from fogactors.store.connect import embedded_store
from fogactors.wire import Topology
from fogactors.wire.access import ACCESS_ROLES, AccessRole, part_of
from fogactors.wire.topology import WORK_MAX_LENGTH, WORK_MAX_ON_DISK

ENVELOPE_BYTES: Final = 65_536


class Services(Protocol):
    """Makes clients of the broker and the store. `max_body` is in bytes; roles get `role_body`."""

    @property
    def is_embedded(self) -> bool: ...

    def bus(self, name: str, *, max_body: int) -> Bus: ...
    def store(self, name: str) -> Store: ...

    async def depths(self) -> Mapping[str, QueueDepth]:
        """Return the queues' lengths, for a display."""
        ...


def part_for(settings: Settings, roles: Sequence[str], tiers: Sequence[str] | None) -> Topology:
    """Return the part of the topology that these roles use and may inspect; without any, the part of a submitter."""
    known: list[AccessRole] = [role for role in ACCESS_ROLES if role in roles]
    names = [tier.name for tier in settings.tiers]
    return part_of(topology_of(settings), known or ["submitter"], names, tiers or names)


def role_body(settings: Settings) -> int:
    """Return the limit of a role's messages in bytes: it publishes messages again, in an envelope or as base64 in a
    dead letter."""
    return 2 * settings.bus.max_body_bytes + ENVELOPE_BYTES


class Embedded:
    """A broker and a store inside this process."""

    is_embedded = True

    def __init__(self, broker: MemoryBroker, store: Keyspace | None = None) -> None:
        self.broker = broker
        self.keyspace = store or Keyspace()

    @classmethod
    @asynccontextmanager
    async def open(cls, settings: Settings, journal: Journal | None = None) -> AsyncGenerator[Embedded]:
        """Provide them. With a journal they go on where the last process ended."""
        topology = topology_of(settings, tasks_max_length=WORK_MAX_LENGTH if journal is None else WORK_MAX_ON_DISK)
        broker = embedded_broker(settings.bus.url, topology)
        broker.declare(topology)  # the broker may exist already
        store = embedded_store(settings.store.url)
        if journal is not None:
            broker.keep(journal)
            store.keep(journal)
        async with attended(broker):
            yield cls(broker, store)

    def bus(self, name: str, *, max_body: int) -> Bus:
        return MemoryBus(self.broker, name=name, max_body=max_body)

    def store(self, name: str) -> Store:
        return MemoryStore(self.keyspace)

    async def depths(self) -> Mapping[str, QueueDepth]:
        return self.broker.depths()
