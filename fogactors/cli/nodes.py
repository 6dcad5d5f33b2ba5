"""The `fogactors nodes` command, which lists running processes.

The command reads heartbeats from Redis, so it works even if the broker is unavailable.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final

from fogactors.cli.common import Json, in_loop, print_json, print_line, print_stderr, remote_settings
from fogactors.messages import Heartbeat
from fogactors.observe.terminal import PlainTable, create_console
from fogactors.runtime.connect import connect
from fogactors.store.clock import SKEW_WARNING_S, skew_text

EXIT_NO_PROCESSES: Final = 1


@in_loop
async def nodes(json: Json = False) -> int:
    """List running processes with their resource usage and labels.

    Exits 1 if no process is running."""
    async with connect(remote_settings(), "nodes") as clients:
        store = await clients.open_store()
        beats, now = await store.heartbeats(), store.clock.now()
    if json:
        print_json(beats)
    elif beats:
        print_heartbeats(beats, now)
    else:
        print_stderr("no heartbeats found; check that the roles are running and use this Redis")
    return 0 if beats else EXIT_NO_PROCESSES


def print_heartbeats(beats: list[Heartbeat], now: datetime) -> None:
    """Print the heartbeat table, followed by a warning for each node with clock skew. `now` is the store's time."""
    create_console().print(heartbeat_table(beats, now))
    wrong = {beat.node: beat.clock_skew_s for beat in beats if abs(beat.clock_skew_s) >= SKEW_WARNING_S}
    for node, skew_s in wrong.items():
        print_line(f"{node}: {skew_text(skew_s)}; synchronize it, for example with NTP")


def heartbeat_table(beats: Sequence[Heartbeat], now: datetime) -> PlainTable:
    """Return a table with a row for each process. `now` is the store's time.

    The `lag` column is the event loop lag. `cpu` and `memory` show the tier capacity reserved by running tasks. The
    `labels` column is omitted if no process has a label.
    """
    headers = ["node", "role", "beat", "lag", "cpu", "memory", "running"]
    if any(beat.labels for beat in beats):
        headers.append("labels")
    table = PlainTable(*headers, numbers=("running",))
    for beat in beats:
        ago_s = max(0.0, (now - beat.at).total_seconds())
        has = beat.cpu is not None
        cpu = f"{beat.cpu_used or 0:g}/{beat.cpu:g}" if has else ""
        memory = f"{beat.memory_used_mb or 0}/{beat.memory_mb} MiB" if has else ""
        running = str(beat.running or 0) if has else ""
        labels = ",".join(beat.labels)
        cells = (beat.node, beat.role, f"{ago_s:.0f} s ago", f"{beat.lag_s:g} s", cpu, memory, running, labels)
        table.add_row(*cells[: len(headers)])
    return table
