"""The brokers behind `memory://`: one for each URL in an event loop.

A broker runs while it has connections, and lives as long as its loop: messages in durable queues are kept between two
connections. `memory://` and `memory://shop` are two brokers.
"""

from __future__ import annotations

from typing import TypeVar

from anyio.lowlevel import RunVar

from fogactors.bus.embedded import MemoryBroker
from fogactors.wire.topology import Topology, fog_topology
from fogactors.wire.url import MEMORY

T = TypeVar("T")

_brokers: RunVar[dict[str, MemoryBroker]] = RunVar("fogactors embedded brokers")


def embedded_broker(url: str = MEMORY, topology: Topology | None = None) -> MemoryBroker:
    """Return the broker of a URL in the running event loop. Tests use its `faults`, `depths()` and `kill_connection`.

    Args:
        url: `memory://<name>`.
        topology: the topology of a new broker; by default the system's.
    """
    brokers = per_loop(_brokers)
    if url not in brokers:
        broker = brokers[url] = MemoryBroker()
        broker.declare(topology or fog_topology())
    return brokers[url]


def register_broker(broker: MemoryBroker) -> str:
    """Return a new `memory://` URL for an existing broker."""
    url = f"{MEMORY}{id(broker):x}"
    per_loop(_brokers)[url] = broker
    return url


def per_loop(holder: RunVar[dict[str, T]]) -> dict[str, T]:
    """Return the running event loop's dictionary, creating it on first use."""
    try:
        return holder.get()
    except LookupError:
        holder.set({})
        return holder.get()
