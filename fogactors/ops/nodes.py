"""List nodes and forget lost ones, for the CLI and the console."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from fogactors.errors import StoreRejected
from fogactors.store import Store
from fogactors.store.nodes import merged
from fogactors.wire.messages import Heartbeat, NodeState


async def read_nodes(store: Store, heartbeats: Sequence[Heartbeat]) -> list[NodeState]:
    """Return the state of each node. Lost nodes are omitted if the user lacks permission to read their records."""
    try:
        return await store.nodes.read(heartbeats)
    except StoreRejected:
        return merged((), heartbeats, store.clock.now())


async def lost_nodes(store: Store) -> list[str]:
    """Return the names of the lost nodes. Raises `StoreError`."""
    return [node.name for node in await store.nodes.read(await store.heartbeats()) if node.is_lost]


async def forget_nodes(store: Store, names: Collection[str]) -> list[str]:
    """Forget each named node that is lost, and return the names of the forgotten nodes. Raises `StoreError`."""
    lost = [name for name in await lost_nodes(store) if name in names]
    await store.nodes.forget(lost)
    return lost


def condition_of(node: NodeState) -> str:
    """Return `up` or `lost`, or `offline` or `paused` for a site that is running but not forwarding."""
    if node.is_lost:
        return "lost"
    if node.uplink is None:
        return "up"
    if not node.uplink.is_connected:
        return "offline"
    return "paused" if node.uplink.error else "up"
