"""`fogactors demo`: process real files on the embedded broker or on RabbitMQ, and print a report."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import msgspec
import typer
from rich.console import Console
from rich.filesize import decimal
from rich.text import Text

from fogactors.cli.common import Json, checked, load_settings, output_file, print_json, print_stderr, run_main, state
from fogactors.clock import loop_time
from fogactors.config.settings import Settings
from fogactors.core import Events
from fogactors.core.scopes import background
from fogactors.demo import work
from fogactors.demo.job import RESULT_TIMEOUT_S, Found, Group, JobRun, Ledger, Row, path_text, scan
from fogactors.demo.progress import JobProgress
from fogactors.errors import ConfigError
from fogactors.journal import Journal
from fogactors.observe.log import Log, log_to_stderr
from fogactors.observe.terminal import PlainTable, create_console
from fogactors.roles import WORK
from fogactors.runtime.boot import Stopping
from fogactors.runtime.program import Program
from fogactors.runtime.workers import worker_tree
from fogactors.tasks.events import TaskDeadLettered
from fogactors.util.text import printable

EXIT_LOST: Final = 1


def demo(
    path: Annotated[
        Path | None, typer.Argument(metavar="[PATH]", help="The input directory; defaults to the standard library.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option("--out", "-o", metavar="FILE", help="Write each task's result as a line of JSON.")
    ] = None,
    limit: Annotated[int | None, typer.Option(min=1, metavar="N", help="Process at most N files.")] = None,
    amqp: Annotated[
        str | None, typer.Option("--amqp", metavar="URL", help="Use this RabbitMQ, with executors in subprocesses.")
    ] = None,
    redis: Annotated[str | None, typer.Option("--redis", metavar="URL", help="The Redis to use with --amqp.")] = None,
    workers: Annotated[
        bool,
        typer.Option(
            "--workers/--no-workers",
            help="Start executors, or use running ones that import fogactors.demo.work and can read the same files.",
        ),
    ] = True,
    no_live: Annotated[bool, typer.Option("--no-live", help="Print progress as lines instead of bars.")] = False,
    json: Json = False,
) -> None:
    """Run a demo that submits three tasks (light, medium and heavy) for each file in a directory.

    Exits 1 if a task was lost or not run. A failed task has a result, so it does not count as lost."""
    settings = checked(load_settings(options={"bus.url": amqp, "store.url": redis}))
    if not workers and settings.bus.is_embedded:
        raise ConfigError(
            "--no-workers requires executors that are connected to RabbitMQ; specify the RabbitMQ URL with --amqp"
        )
    found = scan(path, limit=limit, leave_out=() if out is None else (out.resolve(),))
    with nullcontext() if out is None else output_file(out) as write:
        run_main(lambda: run_demo(settings, found, write, workers=workers, no_live=no_live, json=json))


async def run_demo(
    settings: Settings,
    found: Found,
    write: Callable[[bytes], None] | None = None,
    *,
    workers: bool = True,
    no_live: bool = False,
    json: bool = False,
    result_timeout_s: float = RESULT_TIMEOUT_S,
) -> int:
    """Run the job, print the report and return the exit code. `write` receives each result as JSON."""

    def on_row(row: Row) -> None:
        if write is not None:
            write(msgspec.json.encode(row))

    events, ledger = Events(), Ledger(found, tuple(tier.name for tier in settings.tiers))
    stopping = Stopping(settings.shutdown.timeout_s, events)
    embedded = settings.bus.is_embedded
    # The grace period for running tasks is half of the shutdown time that remains after the executors have drained.
    grace_s = (settings.shutdown.timeout_s - settings.executor.drain_s) / 2
    log_format = "json" if settings.log.format == "json" else "text"  # Default to text even if the output is piped.
    with JobProgress(ledger, create_console(stderr=True), plain=no_live) as progress:
        # Create the log handler inside this block so that its output appears above the progress bars.
        log_to_stderr("warning", log_format, node=settings.node.name, role="demo")
        Log().attach(events, exclude=(TaskDeadLettered,))  # The final report already lists the failed tasks.
        async with (
            background(stopping.watch_signals),
            # The journal requires POSIX file locks.
            _journal() if embedded and sys.platform != "win32" else nullcontext() as journal,
            Program.start(
                settings,
                WORK if embedded else (),
                events=events,
                stop=stopping.event,
                needs=("admin" if workers else "submitter",),
                journal=journal,
            ) as program,
            program.submitter() as submitter,
            background(progress.follow),
        ):
            if workers and not embedded:
                config = None if state.config is None else str(state.config)
                await program.system.start(worker_tree(settings, (work.__name__,), config))
            started = loop_time()
            await JobRun(ledger, on_row, result_timeout_s).run(submitter, stopping.event, grace_s=grace_s)
            seconds = loop_time() - started
    stopped, missing = stopping.event.is_set(), ledger.missing
    figures = _summary(ledger, seconds=seconds, stopped=stopped)
    if json:
        print_json(figures)
    else:
        _print_report(create_console(), ledger, figures)
    if missing:
        what = f"{missing} of {ledger.expected} tasks were"
        print_stderr(f"stopped; {what} not run" if stopped else f"{what} lost")
    return stopping.code or (EXIT_LOST if missing else 0)


@asynccontextmanager
async def _journal() -> AsyncGenerator[Journal]:
    """Open a temporary journal, so that messages and results are written to disk as in `fogactors up`."""
    with TemporaryDirectory(prefix="fogactors-demo-") as folder:
        async with Journal.open(Path(folder)) as journal:
            yield journal


# -- Report


def _summary(ledger: Ledger, *, seconds: float, stopped: bool) -> dict[str, Any]:
    """Return the statistics for the report.

    A task without a result is counted as `not_run` if the demo was stopped early, and as `lost` otherwise.
    """
    found, missing = ledger.found, ledger.missing
    return {
        "path": path_text(found.root),
        "files": len(found.files),
        "bytes": sum(file.size for file in found.files),
        "left_out": found.left_out,
        "unreadable_folders": list(found.unreadable),
        "tasks": ledger.expected,
        "recorded": ledger.recorded,
        "succeeded": ledger.recorded - ledger.failed,
        "failed": ledger.failed,
        "first_failures": msgspec.to_builtins(ledger.failures),
        "unparsable": ledger.source.unparsable,
        "lost": 0 if stopped else missing,
        "not_run": missing if stopped else 0,
        "stopped": stopped,
        "seconds": round(seconds, 3),
        "tasks_per_s": round(ledger.recorded / seconds, 1) if seconds else 0.0,
        "groups": [_figures(tier, priority, group) for (tier, priority), group in ledger.groups.items() if group.count],
    }


def _figures(tier: str, priority: str, group: Group) -> dict[str, Any]:
    times = {
        f"{name}_p{percent}_s": round(_percentile(values, percent), 6)
        for name, values in (("wait", group.wait), ("run", group.run))
        for percent in (50, 99)
    }
    return {"tier": tier, "priority": priority, "count": group.count, "failed": group.failed, **times}


def _percentile(values: Sequence[float], percent: int) -> float:
    return sorted(values)[(len(values) - 1) * percent // 100] if values else 0.0


def _print_report(console: Console, ledger: Ledger, figures: dict[str, Any]) -> None:
    """Print the results. The summary comes last so that it stays on the screen."""
    largest = PlainTable("largest", "size", "sha256", numbers=("size",))
    for size, path, sha256 in sorted(ledger.largest, reverse=True):
        largest.add_row(_short(path), decimal(size), sha256[:16])
    densest = PlainTable("most compressible", "size", "zlib", "bz2", numbers=("size", "zlib", "bz2"))
    for _, path, each in sorted(ledger.densest, key=lambda entry: entry[:2], reverse=True):
        densest.add_row(_short(path), decimal(each.size), f"{each.zlib_ratio:.1f} : 1", f"{each.bz2_ratio:.1f} : 1")
    numbers = ("tasks", "failed", "wait p50", "wait p99", "run p50", "run p99")
    groups = PlainTable("tier", "priority", *numbers, numbers=numbers)
    for group in figures["groups"]:
        failed = Text(str(group["failed"]), style="yellow" if group["failed"] else "dim")
        times = [_time(group[key]) for key in ("wait_p50_s", "wait_p99_s", "run_p50_s", "run_p99_s")]
        groups.add_row(group["tier"], group["priority"], f"{group['count']:,}", failed, *times)
    source = ledger.source
    lines = f"{source.lines:,} lines, {source.code_lines:,} of them code, {source.tokens:,} tokens"
    for part, exists in (
        (largest, largest.row_count),
        (densest, densest.row_count),
        (f"{source.files:,} source files: {lines}", source.files),
        (_unparsable(ledger), source.unparsable),
        (groups, groups.row_count),
    ):
        if exists:
            console.print(part)
            console.print()
    _print_failures(console, ledger)
    for line in ledger.found.unreadable:
        console.print(f"not listed: {printable(line)}", style="yellow")
    size, speed = decimal(figures["bytes"]), f"{figures['seconds']:.1f} s ({figures['tasks_per_s']:.0f} per second)"
    console.print(f"{figures['files']:,} files, {size}, {figures['tasks']:,} tasks in {speed}")
    outcomes = f"{figures['succeeded']:,} succeeded, {figures['failed']:,} failed, {figures['lost']:,} lost"
    if figures["stopped"]:
        outcomes += f", {figures['not_run']:,} not run"
    console.print(outcomes, style="bold red" if ledger.missing else "bold yellow" if ledger.failed else "bold green")


def _unparsable(ledger: Ledger) -> Text:
    count = ledger.source.unparsable
    lines = [f"{count:,} source {'file is' if count == 1 else 'files are'} not valid Python:"]
    lines += [printable(f"  {path}: {reason}") for path, reason in sorted(ledger.unparsable)]
    if rest := count - len(ledger.unparsable):
        lines.append(f"  and {rest:,} more; --out writes all of them")
    return Text("\n".join(lines))


def _print_failures(console: Console, ledger: Ledger) -> None:
    if not ledger.failures:
        return
    for row in ledger.failures:
        reason = f"{row.error.type}: {row.error.message}" if row.error is not None else row.state
        line = Text(f"{row.state}: ", style="yellow")
        line.append(printable(f"{row.kind} of {row.path}: {reason.partition(chr(10))[0]}"), style="default")
        console.print(line, soft_wrap=True)
    rest = ledger.failed - len(ledger.failures)
    if rest:
        console.print(f"and {rest:,} more; --out writes all of them")
    console.print()


def _short(path: str, width: int = 44) -> Text:
    """Shorten a long path by removing its beginning, which is less informative than its end."""
    return Text(path if len(path) <= width else "..." + path[3 - width :])


def _time(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:.2f} s"
