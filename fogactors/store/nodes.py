"""Node records, which outlive heartbeats so that a node that disappears is reported as lost.

| Key | Type | Content |
|---|---|---|
| `fog:nodes` | hash | The JSON of each node's last `NodeState`, by node name |
| `fog:beat:<site>:report` | string | The JSON of an edge site's last `SiteReport` |

Each process overwrites its node's record with every heartbeat, and the last writer deletes it when it stops gracefully.
Records are not kept per process, because a worker that restarts after a crash would leave its old record behind.

The store never marks a node as lost. Readers derive that state from the record's age, so a node recovers with its next
heartbeat, whether the node or the store was unavailable.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from fogactors.errors import WireError
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import Operations
from fogactors.wire.codec import decode, encode
from fogactors.wire.monitoring import Heartbeat, NodeState, SiteReport, sum_devices

NODES: Final = "fog:nodes"
MAX_LOST: Final = 1000
"""The number of lost nodes that are kept. Each record takes about 250 bytes."""
REPORT_TTL_S: Final = 86_400

_READ_NODES: Final = LuaScript("nodes/read")


class NodeStore(Operations):
    """The operations that read and delete node records. `HeartbeatWriter` writes the records."""

    async def read(self, heartbeats: Iterable[Heartbeat]) -> list[NodeState]:
        """Return the state of each node, given the unexpired heartbeats. Lost nodes come first.

        Raises:
            StoreRejected: The user may not read the records.
        """
        reply: list[bytes] = await _READ_NODES.run(self.transport, "read the nodes", nodes=NODES, durable=False)
        records: list[NodeState] = []
        for body in reply[1::2]:
            with suppress(WireError):  # Skip values that were written by another program.
                records.append(decode(body, NodeState))
        return merged(records, heartbeats, self.transport.clock.now())

    async def forget(self, names: Sequence[str]) -> None:
        """Delete the records of the named nodes. A running node restores its record with its next heartbeat."""
        if names:
            await self.transport.command("forget nodes", "HDEL", NODES, *names)

    async def write_report(self, site: str, report: SiteReport) -> None:
        """Store an edge site's report. It expires after a day."""
        command = ("SET", _report_key(site), encode(report), "PX", REPORT_TTL_S * 1000)
        await self.transport.command("write a site's report", *command, durable=False)

    async def reports(self, sites: Sequence[str]) -> dict[str, SiteReport]:
        """Return each site's last report, by name. Sites without a report are omitted."""
        if not sites:
            return {}
        keys = map(_report_key, sites)
        reports: dict[str, SiteReport] = {}
        bodies = await self.transport.command("read the sites' reports", "MGET", *keys, durable=False)
        for site, body in zip(sites, bodies, strict=True):
            with suppress(WireError):
                reports[site] = decode(body or b"", SiteReport)
        return reports


def _report_key(site: str) -> str:
    return f"fog:beat:{site}:report"


def state_of(beat: Heartbeat) -> NodeState:
    """Return the state of a node according to one of its processes."""
    return NodeState(
        name=beat.node,
        at=beat.at,
        labels=beat.labels,
        cpu_percent=beat.cpu_percent,
        memory_percent=beat.memory_percent,
        round_trip_s=beat.round_trip_s,
        uplink=beat.uplink,
    )


def merged(records: Iterable[NodeState], heartbeats: Iterable[Heartbeat], now: datetime) -> list[NodeState]:
    """Combine records and unexpired heartbeats into one state per node, with lost nodes first and then by name."""
    # A missing heartbeat does not prove a loss, because the embedded store discards all heartbeats when it restarts.
    recorded: dict[str, NodeState] = {}
    for record in records:
        age_s = (now - record.at).total_seconds()
        recorded[record.name] = replace(record, is_lost=age_s > record.ttl_s)

    running: dict[str, NodeState] = {}
    for beat in sorted(heartbeats, key=lambda beat: beat.at):
        state = state_of(beat)
        older = running.get(beat.node, state)
        labels = tuple(sorted({*older.labels, *state.labels}))
        devices = sum_devices((*older.devices, *beat.devices))
        running[beat.node] = replace(state, labels=labels, devices=devices, uplink=state.uplink or older.uplink)
    return sorted((recorded | running).values(), key=lambda node: (not node.is_lost, node.name))
