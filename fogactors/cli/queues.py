"""`fogactors queues`: show queue lengths and message rates."""

from collections.abc import Sequence
from typing import Annotated, Final

import typer
from msgspec.structs import asdict

from fogactors.cli.common import Json, in_loop, print_json, print_line
from fogactors.features.history.unfinished import UnfinishedTasks
from fogactors.ops.formats import limit_text
from fogactors.ops.queue_stats import read_queues
from fogactors.ops.queues import QueueState, unfolded
from fogactors.runtime.boot import print_stderr
from fogactors.runtime.connect import connect
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.runtime.project import remote_settings
from fogactors.util.units import number, span
from fogactors.wire.monitoring import LimitBacklog

EXIT_NONE: Final = 1
COLUMNS: Final = ("queued", "held", "delayed", "consumers", "in/s", "out/s", "oldest", "done in")


@in_loop
async def queues(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", description="Queue names, or patterns such as 'work.*'.")
    ] = None,
    everything: Annotated[bool, typer.Option("--all", description="Include idle queues.")] = False,
    json: Json = False,
) -> int:
    """Show queue lengths, consumers, rates and wait times.

    Also shows the backlog and the largest keys of each limit. Exits 1 if no queue matches the given names."""
    async with connect(remote_settings(), "queues") as clients:
        report = await read_queues(clients, names or (), UnfinishedTasks())
    if json:
        listed = [{**asdict(queue), "queued": queue.queued, "backlog_s": queue.backlog_s} for queue in report.queues]
        print_json({"queues": listed, "delayed": report.delayed, "limits": report.limits, "note": report.note})
    else:
        if everything or names:
            shown = report.queues
        else:
            shown = unfolded(report.queues)
        create_console().print(queue_table(shown, report.delayed))
        for line in consumer_lines(shown):
            print_line(line)
        if report.limits:
            create_console().print("", limit_table(report.limits))
        hidden = len(report.queues) - len(shown)
        if hidden:
            print_stderr(f"{hidden} idle queues are hidden; use --all to show them")
    if report.note:
        print_stderr(report.note)
    if names and not report.queues:
        print_stderr(f"the broker has no queue {' or '.join(names)}")
        return EXIT_NONE
    return 0


def queue_table(queues: Sequence[QueueState], delayed: int) -> PlainTable:
    """Return a table with a row for each queue, plus rows for the shared delay queues and for suspended tasks."""
    table = PlainTable("queue", *COLUMNS, numbers=COLUMNS)
    for queue in queues:
        table.add_row(
            queue.name,
            f"{queue.queued:,}",
            number(queue.held),
            f"{queue.delayed:,}" if queue.delayed else "",
            str(queue.consumers),
            number(queue.in_per_s),
            number(queue.out_per_s),
            span(queue.oldest_s),
            _done_in(queue),
        )
    if delayed:
        table.add_row("(delays and retries)", "", "", f"{delayed:,}")
    for queue in queues:
        if queue.suspended:
            table.add_row(f"(suspended in {queue.name})", "", "", f"{queue.suspended:,}")
    return table


def limit_table(backlogs: Sequence[LimitBacklog]) -> PlainTable:
    """Return a table with a row for each limit that has waiting tasks, followed by rows for its largest keys."""
    numbers = ("waiting", "oldest", "done in")
    table = PlainTable("limited task", "service", "limit", *numbers, numbers=numbers)
    for backlog in backlogs:
        waiting = f"{backlog.waiting:,}"
        if backlog.is_partial:
            waiting += "+"
        done_in = span(backlog.wait_s) or "?"
        table.add_row(backlog.task, backlog.service, limit_text(backlog), waiting, span(backlog.oldest_s), done_in)
        for key in backlog.keys:
            pause = f"paused for {span(key.paused_s)}" if key.paused_s else ""
            table.add_row(f"  {key.key}", "", pause, f"{key.waiting:,}", span(key.oldest_s), span(key.wait_s) or "?")
    return table


def consumer_lines(queues: Sequence[QueueState]) -> list[str]:
    """Return output lines that show each queue's consumers and identify the queues whose workers are at capacity.

    Consumers are listed separately, because their names are too long to fit in the queue table.
    """
    by_consumers: dict[tuple[str, ...], list[str]] = {}
    for queue in queues:
        if queue.consumed_by:
            by_consumers.setdefault(queue.consumed_by, []).append(queue.name)
    lines = [f"consumers of {', '.join(names)}: {', '.join(consumers)}" for consumers, names in by_consumers.items()]
    full = [queue.name for queue in queues if queue.has_full_workers]
    if full:
        lines.append(f"the workers of {', '.join(full)} are full; they take more tasks when they have capacity")
    return lines


def _done_in(queue: QueueState) -> str:
    seconds = queue.backlog_s
    if queue.is_paused:
        return "paused"
    is_unmeasured = seconds is None and queue.out_per_s is None
    if not queue.queued or queue.is_feed or is_unmeasured:
        return ""
    if seconds is None:
        # If tasks are slow, the measured rate can be zero for minutes even though the queue has workers.
        return "never" if queue.is_unserved else "?"
    return span(seconds)
