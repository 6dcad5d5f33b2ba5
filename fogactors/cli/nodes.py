"""The `fogactors nodes` command, which lists nodes and their processes, and forgets lost nodes.

The command reads heartbeats from Redis, so it works even if the broker is unavailable.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Annotated, Final

import typer
from msgspec.structs import asdict
from rich.text import Text

from fogactors.cli.common import Json, in_loop, print_json, print_line, print_result, remote_store
from fogactors.errors import ConfigError
from fogactors.ops.formats import backlog_text, count_of, devices_text, offloaded_text
from fogactors.ops.nodes import condition_of, forget_nodes, lost_nodes, read_nodes
from fogactors.runtime.boot import print_stderr
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.store.clock import SKEW_WARNING_S, skew_text
from fogactors.util.units import span
from fogactors.wire.monitoring import Heartbeat, NodeState, sum_batches

EXIT_NO_PROCESSES: Final = 1
EXIT_NOT_LOST: Final = 1

nodes = typer.Typer()


@nodes.callback(invoke_without_command=True)
def list_by_default(context: typer.Context, json: Json = False) -> None:
    """List nodes and their running processes.

    With --json, prints the heartbeat of each process. Exits 1 if no process is running."""
    if context.invoked_subcommand is None:
        _list(json)


@in_loop
async def _list(json: bool) -> int:
    async with remote_store("nodes") as store:
        beats = await store.heartbeats()
        now = store.clock.now()
        if not json:
            states = await read_nodes(store, beats)
            if states:
                create_console().print(node_table(states, now), "")
    if json:
        print_json(list(map(asdict, beats)))  # Include the fields that have their default values.
    elif beats:
        print_heartbeats(beats, now)
    else:
        print_stderr("no heartbeats found; check that the roles are running and use this Redis")
    return 0 if beats else EXIT_NO_PROCESSES


@nodes.command()
@in_loop
async def forget(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NODE]...", description="The names of lost nodes.")
    ] = None,
    everything: Annotated[bool, typer.Option("--all", description="Forget all lost nodes.")] = False,
    json: Json = False,
) -> int:
    """Stop reporting lost nodes or sites.

    A forgotten node is listed again if it returns. Exits 1 if a named node is not lost."""
    if bool(names) == everything:
        raise ConfigError("specify either the names of lost nodes or --all")
    async with remote_store("nodes") as store:
        selected = names or await lost_nodes(store)
        forgotten = await forget_nodes(store, selected)
    print_result(json, {"forgotten": forgotten}, f"forgot {count_of(len(forgotten), 'lost node')}")
    skipped = [name for name in names or () if name not in forgotten]
    for name in skipped:
        print_stderr(f"{name} is not a lost node; see `fogactors nodes`")
    return EXIT_NOT_LOST if skipped else 0


def node_table(states: Sequence[NodeState], now: datetime) -> PlainTable:
    """Return a table with a row for each node, omitting empty columns. `now` is the store's time."""
    rows = [_node_cells(node, now) for node in states]
    headers = [header for header in rows[0] if any(row[header] for row in rows)]
    table = PlainTable(*headers, numbers=("cpu", "memory", "round trip"), wrapped=("backlog",))
    for row in rows:
        table.add_row(*(row[header] for header in headers))
    return table


def _node_cells(node: NodeState, now: datetime) -> dict[str, str | Text]:
    condition = condition_of(node)
    state: str | Text = condition
    if condition != "up":
        state = Text(condition.upper(), style="bold red")
    return {
        "node": node.name,
        "state": state,
        "contact": ago(node.at, now),
        "round trip": span(node.round_trip_s),
        "cpu": _percent(node.cpu_percent),
        "memory": _percent(node.memory_percent),
        "devices": devices_text(node.devices),
        "labels": ",".join(node.labels),
        "backlog": backlog_text(node.uplink) if node.uplink else "",
        "offloaded": offloaded_text(node.uplink),
    }


def ago(at: datetime, now: datetime) -> str:
    """Return the time since `at`, such as `2 min ago` or `just now`."""
    seconds = int((now - at).total_seconds())
    if seconds > 0:
        return f"{span(seconds)} ago"
    return "just now"


def _percent(value: float | None) -> str:
    return "" if value is None else f"{value}%"


def print_heartbeats(beats: list[Heartbeat], now: datetime) -> None:
    """Print the processes, their batches, and a warning for each node with clock skew. `now` is the store's time."""
    create_console().print(heartbeat_table(beats, now))
    if any(beat.batches for beat in beats):
        create_console().print("", batch_table(beats))
    wrong = {beat.node: beat.clock_skew_s for beat in beats if abs(beat.clock_skew_s) >= SKEW_WARNING_S}
    for node, skew_s in wrong.items():
        print_line(f"{node}: {skew_text(skew_s)}; synchronize it, for example with NTP")


def heartbeat_table(beats: Sequence[Heartbeat], now: datetime) -> PlainTable:
    """Return a table with a row for each process. `now` is the store's time.

    The `lag` column is the event loop lag. `cpu` and `memory` show the tier capacity reserved by running tasks. The
    `labels` column is omitted if no process has a label.
    """
    headers = ["node", "role", "beat", "lag", "cpu", "memory", "running", "processes"]
    if any(beat.labels for beat in beats):
        headers.append("labels")
    table = PlainTable(*headers, numbers=("running", "processes"))
    for beat in beats:
        ago_s = max(0.0, (now - beat.at).total_seconds())
        load = ("", "", "")
        if beat.cpu:
            load = (f"{beat.cpu_used:g}/{beat.cpu:g}", f"{beat.memory_used_mb}/{beat.memory_mb} MiB", str(beat.running))
        timing = (f"{ago_s:.0f} s ago", f"{beat.lag_s:g} s")
        cells = (beat.node, beat.role, *timing, *load, str(beat.process or ""), ",".join(beat.labels))
        table.add_row(*cells[: len(headers)])
    return table


def batch_table(beats: Sequence[Heartbeat]) -> PlainTable:
    """Return a table with a row for each task that the running processes have run in batches."""
    table = PlainTable("task", "batches", "mean size", numbers=("batches", "mean size"))
    for name, counts in sum_batches(beats).items():
        table.add_row(name, f"{counts.batches:,}", f"{counts.mean_size:,.1f}")
    return table
