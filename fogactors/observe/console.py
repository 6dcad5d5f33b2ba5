"""The display of a running program: a view that refreshes, or a line every few seconds where there is no terminal.

The view is a pure function of a `Snapshot` and a `Board`; only `live` waits and writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import anyio
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from fogactors.core import ActorExited, RestartFailed, SupervisorPaused
from fogactors.observe.board import Board
from fogactors.observe.snapshot import ProgramLike, Progress, Snapshot, TierRow, take_snapshot
from fogactors.observe.terminal import PlainTable
from fogactors.observe.trees import tree_live
from fogactors.tasks.events import ThreadAbandoned
from fogactors.text import printable

WIDE: Final = 110
"""The least columns of a terminal in which the tree of actors stands beside the rest."""


async def live(
    program: ProgramLike,
    board: Board,
    *,
    console: Console,
    refresh_s: float = 0.25,
    progress: Callable[[], Progress | None] = lambda: None,
    plain: bool = False,
    plain_s: float = 5.0,
) -> None:
    """Show a program until cancelled.

    Args:
        program: the program.
        board: what has happened in it so far.
        console: where to; without a terminal it gets plain lines.
        refresh_s: seconds between two views.
        progress: returns how far the job is, where the program has one that ends.
        plain: write lines on a terminal too.
        plain_s: seconds between two such lines.
    """
    # isatty as well: FORCE_COLOR makes rich call a pipe a terminal, and frames are no use in a file.
    if plain or not (console.is_interactive and console.file.isatty()):
        while True:
            await anyio.sleep(plain_s)
            line = plain_line(await take_snapshot(program), board, progress())
            console.print(line, highlight=False, markup=False, soft_wrap=True)
    # Not rich's own refreshing: that is a thread, which would read the board while the loop writes it.
    with Live(console=console, auto_refresh=False, transient=True) as display:
        while True:
            links = (Text(f"{name}: {url}") for name, url in program.links.items())
            view = live_view(await take_snapshot(program), board, progress(), console.width)
            display.update(Group(*links, view), refresh=True)
            await anyio.sleep(refresh_s)


# -- the view ----------------------------------------------------------------------------------------------------------


def live_view(snapshot: Snapshot, board: Board, progress: Progress | None = None, width: int = 80) -> RenderableType:
    """Return the view, the most important first: a terminal that is too low shows only the beginning."""
    parts: list[RenderableType] = []
    if progress is not None:
        parts += [_progress(progress, board.rate.per_s(snapshot.at.timestamp())), Text()]
    figures: list[RenderableType] = [tiers_table(snapshot.tiers), Text(), _queues(snapshot), Text()]
    figures += _counts(snapshot, board)
    tree, errors = tree_live(snapshot.nodes), [Text(), _errors(board)] if board.recent else []
    if width < WIDE:
        return Group(*parts, *figures, *errors, Text(), tree)
    columns = Table.grid(padding=(0, 4, 0, 0))
    columns.add_row(Group(*figures), tree)
    return Group(*parts, columns, *errors)


def plain_line(snapshot: Snapshot, board: Board, progress: Progress | None = None) -> str:
    """Return the figures as one line, for logs."""
    rate = board.rate.per_s(snapshot.at.timestamp())
    running = sum(row.load.running for row in snapshot.tiers if row.load is not None)
    if progress is None:
        head = f"{board.finished.total()} finished, {_failed(board)} failed"
    else:
        head = f"{progress.done} of {progress.total} done, {progress.failed} failed"
    down = [row.tier for row in snapshot.tiers if row.load is None]
    parts = [head, f"{running} running", f"{rate:.0f} tasks/s"]
    if progress is not None:
        parts.append(f"ETA {eta(progress, rate)}")
    if down:
        parts.append(f"no reply: {', '.join(down)}")
    return ", ".join(parts)


def eta(progress: Progress, rate: float) -> str:
    """Return the time that is left at this rate, in minutes and seconds."""
    rest = progress.total - progress.done
    if rest <= 0:
        return "0:00"
    if rate <= 0:
        return "-:--"
    seconds = round(rest / rate)
    hours, minutes = seconds // 3600, seconds // 60 % 60
    return f"{hours}:{minutes:02}:{seconds % 60:02}" if hours else f"{minutes}:{seconds % 60:02}"


def tiers_table(rows: Iterable[TierRow]) -> Table:
    """Return a table of what each executor holds. The row of one that does not reply shows the error."""
    table = PlainTable("tier", "cpu", "memory", "running", "waiting", "helping", numbers=("running", "waiting"))
    for row in rows:
        load = row.load
        if load is None:
            table.add_row(row.tier, Text(row.error or "no reply", style="red"))
            continue
        used = load.size - load.free
        table.add_row(
            Text(row.tier, style="bold"),
            f"{used.cpu:.2f} of {load.size.cpu:g}",
            f"{used.memory_mb:.0f} of {load.size.memory_mb:g} MiB",
            str(load.running),
            str(load.waiting),
            Text("yes", style="green") if load.helping else Text("no", style="dim"),
        )
    return table


def _queues(snapshot: Snapshot) -> RenderableType:
    busy = {name: depth for name, depth in snapshot.depths.items() if depth.ready or depth.unsettled or depth.stalled}
    if not busy:
        return Text("all queues are empty", style="dim")
    columns = ("ready", "unsettled", "consumers")
    table = PlainTable("queue", *columns, numbers=columns)
    for name, depth in busy.items():
        stalled = Text(f" ({depth.stalled} stalled)", style="red") if depth.stalled else Text()
        table.add_row(Text(name) + stalled, str(depth.ready), str(depth.unsettled), str(depth.consumers))
    return table


def _counts(snapshot: Snapshot, board: Board) -> list[RenderableType]:
    states = ", ".join(f"{n:,} {state}" for state, n in board.finished.most_common()) or "none yet"
    queue_totals, errors = board.queue_totals.values(), board.errors
    others = {
        "retried": sum(totals.retried for totals in queue_totals),
        "requeued": sum(totals.requeued for totals in queue_totals),
        "dead letters": board.dead_lettered.total(),
        "worker crashes": sum(totals.crashed for totals in queue_totals),
        "abandoned threads": errors[ThreadAbandoned],
        "actor failures": errors[ActorExited] + errors[RestartFailed],
        "actor restarts": board.restarts,
        "pauses": errors[SupervisorPaused],
        "duplicates": board.duplicates,
        "rejected messages": sum(board.overflows.values()),
    }
    rate = board.rate.per_s(snapshot.at.timestamp())
    lines = [
        Text(f"{sum(totals.started for totals in queue_totals):,} started, {rate:.0f} tasks/s"),
        Text(f"finished: {states}"),
        Text(", ".join(f"{n:,} {what}" for what, n in others.items() if n), style="yellow"),
    ]
    if board.store_unavailable:
        lines.append(Text(f"results cannot be recorded by {', '.join(sorted(board.store_unavailable))}", style="red"))
    return [line for line in lines if line.plain]


def _errors(board: Board) -> Group:
    # Not a table, because one that is too wide cuts all its columns, the times included.
    lines = [Text("errors", style="dim")]
    for time, summary in board.recent:
        at = (f"{time.astimezone():%H:%M:%S}  ", "dim")
        lines.append(Text.assemble(at, printable(summary), no_wrap=True, overflow="ellipsis"))
    return Group(*lines)


def _progress(progress: Progress, rate: float) -> Table:
    share = progress.done / progress.total if progress.total else 1.0
    row = Table.grid(padding=(0, 2, 0, 0))
    row.add_column(ratio=1)
    row.add_column(no_wrap=True)
    failed = Text(f"  {progress.failed} failed", style="yellow") if progress.failed else Text()
    row.add_row(
        ProgressBar(total=max(progress.total, 1), completed=progress.done),
        Text(f"{progress.done:,} of {progress.total:,} ({int(share * 100)}%)")
        + failed
        + Text(f"  ETA {eta(progress, rate)}"),
    )
    return row


def _failed(board: Board) -> int:
    return board.finished.total() - board.finished["succeeded"]
