"""`fogactors status`: show on one screen what an operator has to know, the problems first."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Final

import anyio
import typer
from msgspec.structs import asdict
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from fogactors.cli.common import Json, in_loop, print_json, remote_settings
from fogactors.cli.dlq_output import age
from fogactors.cli.nodes import beat_table
from fogactors.cli.queues import consumer_lines, queue_table
from fogactors.observe.terminal import make_console
from fogactors.ops.problems import Problem, problems_of
from fogactors.ops.queues import unfolded
from fogactors.ops.status import BrokerStatus, StoreStatus, SystemStatus, read_status
from fogactors.text import printable

EXIT_PROBLEM: Final = 1
WATCH_S: Final = 2.0
"""Seconds between two views."""


@in_loop
async def status(
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Show it again every 2 s, until Ctrl-C.")] = False,
    json: Json = False,
) -> int:
    """Show what needs a person, with the command to type, and the state of broker, store, processes and queues.

    Exits 0 when all is well, 1 when something needs a person."""
    settings = remote_settings()
    facts = await read_status(settings)
    if watch and not json and sys.stdout.isatty():
        with Live(view(facts), console=make_console(), screen=True, auto_refresh=False) as display:
            while True:
                display.update(view(facts), refresh=True)
                await anyio.sleep(WATCH_S)
                facts = await read_status(settings, facts)
    while True:
        problems = problems_of(facts)
        if json:
            print_json({"ok": not problems, "problems": problems, **asdict(facts)})
        else:
            make_console().print(view(facts))
        if not watch:
            return EXIT_PROBLEM if problems else 0
        await anyio.sleep(WATCH_S)
        facts = await read_status(settings, facts)


def view(facts: SystemStatus) -> RenderableType:
    """Return the screen."""
    parts: list[RenderableType] = [*problem_lines(problems_of(facts)), Text()]
    parts += [_line(f"{what:<8} {text}") for what, text in _figures(facts)]
    if facts.processes:
        parts += [Text(), beat_table(facts.processes, facts.at)]
    if facts.queues:
        shown = unfolded(facts.queues.queues)
        parts += [Text(), queue_table(shown, facts.queues.delayed), *map(_line, consumer_lines(shown))]
        if facts.queues.note:
            parts.append(_line(facts.queues.note))
    return Group(*parts)


def problem_lines(problems: Sequence[Problem]) -> Iterator[Text]:
    """Yield a line for the number of problems, and some for each."""
    if not problems:
        yield _line("all is well", "green")
        return
    yield _line(f"{len(problems)} problem{'' if len(problems) == 1 else 's'}", "bold red")
    for problem in problems:
        yield Text()
        yield _line(problem.what, "bold")
        yield _line(f"  {problem.means}")
        yield _line(f"  > {problem.todo}", "cyan")


def _figures(facts: SystemStatus) -> Iterator[tuple[str, str]]:
    yield "broker", _broker(facts.broker)
    if len(facts.broker.nodes) > 1:
        yield "cluster", _list(f"{node.name} {'up' if node.running else 'DOWN'}" for node in facts.broker.nodes)
    yield "store", _store(facts.store)
    if facts.letters:
        last = facts.letters.last
        yield "letters", f"{facts.letters.parked:,} parked, the last {age(last.last, facts.at)} ago" if last else "none"
        for each in facts.letters.errors:
            yield "error", f"{age(each.last, facts.at)} ago, {each.name or each.queue}: {each.error or each.reason}"
    if facts.processes is not None and not facts.processes:
        yield "workers", "no process has a heartbeat"


def _broker(broker: BrokerStatus) -> str:
    if broker.error:
        return f"{broker.place}: no answer"
    alarms = [f"{node.name} is short of {alarm}" for node in broker.nodes for alarm in node.alarms]
    state = _list(alarms) or ("no alarm" if broker.nodes else "")
    return _list((f"{broker.kind} at {broker.place}", state))


def _store(store: StoreStatus) -> str:
    if store.error:
        return f"{store.place}: no answer"
    memory = "" if store.used_mb is None else f"{store.used_mb:g} MiB"
    memory += f" of {store.max_mb:g}" if store.max_mb else ""
    writes = "takes NO writes" if store.refusal else "takes writes"
    return _list((f"{store.kind} at {store.place}", store.role or "", memory, writes))


def _list(parts: Iterable[str]) -> str:
    return ", ".join(part for part in parts if part)


def _line(text: str, style: str = "") -> Text:
    return Text(printable(text), style=style)
