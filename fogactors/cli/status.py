"""`fogactors status`: summarize the system's health on one screen, starting with any problems."""

import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Final

import anyio
import typer
from msgspec.structs import asdict
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from fogactors.cli.common import Json, in_loop, print_json
from fogactors.cli.dlq_output import age
from fogactors.cli.nodes import batch_table, heartbeat_table, node_table
from fogactors.cli.part_options import AtSite, run_at_site
from fogactors.cli.queues import consumer_lines, limit_table, queue_table
from fogactors.features.history.unfinished import UnfinishedTasks
from fogactors.ops.formats import count_of, memory_text
from fogactors.ops.problems import Problem, problems_of
from fogactors.ops.queues import unfolded
from fogactors.ops.status import BrokerStatus, DeadLetterSummary, StoreStatus, SystemStatus, read_status
from fogactors.runtime.boot import print_stderr
from fogactors.runtime.observe.terminal import create_console
from fogactors.runtime.project import remote_settings
from fogactors.store.replication import Member
from fogactors.util.text import printable
from fogactors.util.units import format_size

EXIT_PROBLEM: Final = 1
WATCH_S: Final = 2.0
"""The refresh interval for `--watch`, in seconds."""


@in_loop
async def status(
    context: typer.Context,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", description="Refresh every 2 seconds until interrupted.")
    ] = False,
    site: AtSite = None,
    json: Json = False,
) -> int:
    """Show system health and suggested fixes.

    Covers the broker, store, nodes, processes and queues. Exits 1 if a problem needs attention, and 0 otherwise."""
    if site:
        code = await run_at_site(context, site)
        if code == EXIT_PROBLEM and not json:
            print_stderr(f"these problems are at site {site}; run the suggested commands there, or add --site {site}")
        return code
    settings = remote_settings()
    history = UnfinishedTasks()
    snapshot = await read_status(settings, history=history)
    if watch and not json and sys.stdout.isatty():
        with Live(view(snapshot), console=create_console(), screen=True, auto_refresh=False) as display:
            while True:
                display.update(view(snapshot), refresh=True)
                await anyio.sleep(WATCH_S)
                snapshot = await read_status(settings, snapshot, history=history)

    while True:
        problems = problems_of(snapshot)
        if json:
            print_json({**problems_json(problems), **asdict(snapshot)})
        else:
            create_console().print(view(snapshot))
        if not watch:
            return EXIT_PROBLEM if problems else 0
        await anyio.sleep(WATCH_S)
        snapshot = await read_status(settings, snapshot, history=history)


def view(snapshot: SystemStatus) -> RenderableType:
    """Render a snapshot as the status screen."""
    parts: list[RenderableType] = [*problem_lines(problems_of(snapshot)), Text()]
    parts += [_line(f"{what:<8} {text}") for what, text in _figures(snapshot)]
    if snapshot.nodes:
        parts += [Text(), node_table(snapshot.nodes, snapshot.at)]
    if snapshot.processes:
        parts += [Text(), heartbeat_table(snapshot.processes, snapshot.at)]
        if any(beat.batches for beat in snapshot.processes):
            parts += [Text(), batch_table(snapshot.processes)]
    if snapshot.queues:
        shown = unfolded(snapshot.queues.queues)
        parts += [Text(), queue_table(shown, snapshot.queues.delayed), *map(_line, consumer_lines(shown))]
        if snapshot.queues.note:
            parts.append(_line(snapshot.queues.note))
        if snapshot.queues.limits:
            parts += [Text(), limit_table(snapshot.queues.limits)]
    return Group(*parts)


def problems_json(problems: Sequence[Problem]) -> dict[str, object]:
    """Return the `ok` and `problems` fields of the JSON output."""
    return {"ok": not problems, "problems": [problem.as_json() for problem in problems]}


def problem_lines(problems: Sequence[Problem]) -> Iterator[Text]:
    """Yield the number of problems, followed by the summary, impact, fix and code of each."""
    if not problems:
        yield _line("no problems found", "green")
        return
    yield _line(count_of(len(problems), "problem"), "bold red")
    for problem in problems:
        yield Text()
        yield _line(problem.summary, "bold")
        yield _line(f"  {problem.impact}")
        yield _line(f"  > {problem.fix}", "cyan")
        yield _line(f"  {problem.severity}: {problem.code}", "dim")


def _figures(snapshot: SystemStatus) -> Iterator[tuple[str, str]]:
    yield "broker", _broker(snapshot.broker)
    if len(snapshot.broker.nodes) > 1:
        yield "cluster", _list(_condition(node.name, node.running) for node in snapshot.broker.nodes)
    yield "store", _store(snapshot.store, has_journal_error=bool(snapshot.queues and snapshot.queues.journal_error))
    replication = snapshot.replication
    if replication:
        if replication.primary:
            yield "primary", _members([replication.primary])
            yield "replicas", _members(replication.replicas) or "none"
        else:
            yield "primary", "unknown"
            yield "replicas", _members(replication.replicas) or "unknown"
        yield "failover", f"Redis Sentinel at {_members(replication.sentinels)}"
    if snapshot.store.memory:
        yield "memory", memory_text(snapshot.store.memory)
    if snapshot.store.payloads and snapshot.store.payloads.size:
        yield "payloads", format_size(snapshot.store.payloads.size)
    if snapshot.letters:
        yield "dlq", _dead_letters(snapshot, snapshot.letters)
        for entry in snapshot.letters.errors:
            subject = entry.name or entry.queue
            yield "error", f"{age(entry.last, snapshot.at)} ago, {subject}: {entry.error or entry.reason}"
    if snapshot.processes is not None and not snapshot.processes:
        yield "workers", "no heartbeats found"


def _dead_letters(snapshot: SystemStatus, letters: DeadLetterSummary) -> str:
    queued = snapshot.queued_dead_letters
    if not (letters.count or queued):
        return "no dead letters"
    text = count_of(letters.count + queued, "dead letter")
    if queued:
        text += f" ({queued:,} still queued)"
    if letters.last:
        text += f", most recent {age(letters.last.last, snapshot.at)} ago"
    return text


def _broker(broker: BrokerStatus) -> str:
    if broker.error:
        return f"{broker.address}: unavailable"
    alarms = [f"{alarm} alarm on {node.name}" for node in broker.nodes for alarm in node.alarms]
    if broker.nodes and not alarms:
        alarms = ["no alarms"]
    return _list((f"{broker.kind} at {broker.address}", *alarms))


def _store(store: StoreStatus, *, has_journal_error: bool) -> str:
    if store.error and store.is_overloaded:
        return f"{store.address}: overloaded"
    if store.error:
        return f"{store.address}: unavailable"
    writes = "NOT writable" if store.write_error or has_journal_error else "writable"
    if store.is_overloaded and not store.write_error:
        writes = "overloaded"
    return _list((f"{store.kind} at {store.address}", store.role or "", writes))


def _members(members: Iterable[Member]) -> str:
    return _list(_condition(member.address, member.is_up) for member in members)


def _condition(name: str, is_up: bool) -> str:
    return f"{name} up" if is_up else f"{name} DOWN"


def _list(parts: Iterable[str]) -> str:
    return ", ".join(part for part in parts if part)


def _line(text: str, style: str = "") -> Text:
    return Text(printable(text), style=style)
