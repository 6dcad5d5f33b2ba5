"""The `fogactors site` commands, which show the edge sites of a center."""

from __future__ import annotations

from datetime import datetime
from difflib import get_close_matches
from typing import Annotated, Any, Final

import typer

from fogactors.cli.common import Json, in_loop, print_json, print_line, print_stderr, remote_store
from fogactors.observe.terminal import PlainTable, create_console
from fogactors.ops.formats import span
from fogactors.ops.nodes import condition_of, read_nodes, shared_names
from fogactors.ops.problems import backlog_text
from fogactors.wire.messages import NodeState, SiteReport, UplinkReport

EXIT_UNKNOWN: Final = 1

site = typer.Typer(help="Show the edge sites that connect to this system.", no_args_is_help=True)


@site.command("list")
@in_loop
async def list_sites(json: Json = False) -> None:
    """List the sites with their versions, backlogs and problems."""
    sites, now = await _read_sites()
    if json:
        print_json([_as_json(*each) for each in sites.values()])
    elif not sites:
        print_stderr("no edge site has connected; start one with `fogactors up --uplink URL`")
    else:
        rows = [_cells(*each, now) for each in sites.values()]
        table = PlainTable(*rows[0], wrapped=("backlog", "problems"))
        for row in rows:
            table.add_row(*row.values())
        create_console().print(table)


@site.command()
@in_loop
async def show(name: Annotated[str, typer.Argument(help="The name of the site.")], json: Json = False) -> int:
    """Show a site's problems and recent failures, with tracebacks.

    Exits 1 if the site is unknown."""
    sites, now = await _read_sites()
    if name not in sites:
        similar = "".join(f"; did you mean {each}?" for each in get_close_matches(name, sites, n=1))
        print_stderr(f"there is no site named {name}{similar or '; see `fogactors site list`'}")
        return EXIT_UNKNOWN
    node, report = sites[name]
    if json:
        print_json(_as_json(node, report))
        return 0
    for label, text in _cells(node, report, now).items():
        print_line(f"{label:<9} {text}")
    lines = list[str]()
    for problem in report.problems if report else ():
        lines += ["", f"{problem.code}: {problem.summary}", f"  {problem.impact}"]
    for failure in report.failures if report else ():
        lines += ["", f"{failure.name} ({failure.id}) failed {_ago(failure.at, now)}: {failure.error}"]
        lines += [f"  {line}" for line in failure.traceback.splitlines()]
    for line in lines:
        print_line(line)
    return 0


async def _read_sites() -> tuple[dict[str, tuple[NodeState, SiteReport | None]], datetime]:
    """Return each site's state and report by name, and the store's time."""
    async with remote_store("site") as store:
        beats = await store.heartbeats()
        nodes = [node for node in await read_nodes(store, beats) if node.uplink]
        reports = await store.nodes.reports([node.name for node in nodes])
        for name, count in shared_names(beats).items():
            print_stderr(f"{count} running sites are named {name}; restart each with a unique --name")
        return {node.name: (node, reports.get(node.name)) for node in nodes}, store.clock.now()


def _cells(node: NodeState, report: SiteReport | None, now: datetime) -> dict[str, str]:
    codes = dict.fromkeys(each.code for each in report.problems) if report else ["no report"]
    return {
        "site": node.name,
        "state": condition_of(node),
        "contact": _ago(node.at, now),
        "version": (report and report.version) or "unknown",
        "backlog": backlog_text(node.uplink or UplinkReport()),
        "problems": ", ".join(codes) or "none",
    }


def _as_json(node: NodeState, report: SiteReport | None) -> dict[str, Any]:
    found = {name: report and getattr(report, name) for name in ("version", "problems", "failures")}
    return {"name": node.name, "state": condition_of(node), "contact": node.at, "uplink": node.uplink, **found}


def _ago(at: datetime, now: datetime) -> str:
    seconds = int((now - at).total_seconds())
    return f"{span(seconds)} ago" if seconds > 0 else "just now"
