"""The `fogactors flow` commands, which list, show and resume flows. Only `resume` connects to the broker."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Final

import typer

from fogactors.cli.common import Json, in_loop, print_json, print_result, remote_settings, remote_store
from fogactors.features.flows.reports import FlowReport, UnfinishedFlow, report, unfinished
from fogactors.ops.dlq import Operator
from fogactors.ops.formats import clock, number, span
from fogactors.runtime.boot import print_stderr
from fogactors.runtime.connect import connect
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.wire.calls import brief
from fogactors.wire.ids import FLOW, node_of

EXIT_NOT_RESUMED: Final = 1

flow = typer.Typer(help="List, show and resume flows.", no_args_is_help=True)


def _flow_id(text: str) -> str:
    if text.endswith(FLOW):
        return text
    if step := node_of(text):
        raise typer.BadParameter(f"{text} is a step; the ID of its flow is {step[0]}")
    raise typer.BadParameter(f"expected the ID of a flow, which ends with {FLOW}, not {text!r}")


Id = Annotated[str, typer.Argument(metavar="ID", callback=_flow_id, help=f"The flow's ID, which ends with {FLOW}.")]


@flow.command("list")
@in_loop
async def list_(
    limit: Annotated[int, typer.Option("--limit", min=1, metavar="N", help="List at most N flows.")] = 50,
    json: Json = False,
) -> None:
    """List the unfinished flows, largest first. To cancel one, run `fogactors task cancel ID`."""
    async with remote_store("flow") as store:
        found = await unfinished(store, limit + 1)
        now = store.clock.now()
    if json:
        print_json(found[:limit])
    elif found:
        _print_table(found[:limit], now)
    else:
        print_stderr("no unfinished flows; to find the steps of failed flows, run `fogactors dlq list`")
    if len(found) > limit:
        print_stderr(f"there are more than {limit} unfinished flows; raise --limit to list more")


@flow.command()
@in_loop
async def show(
    flow_id: Id,
    limit: Annotated[int, typer.Option("--limit", min=1, metavar="N", help="Show at most N failed steps.")] = 20,
    json: Json = False,
) -> None:
    """Show a flow's state, the number of steps in each state, and the errors of its failed steps."""
    async with remote_store("flow") as store:
        found = await report(store, flow_id, limit)
    print_result(json, found, *_lines(found))
    if found.state == "failed" and found.failed and not json:
        print_stderr(f"after fixing the cause, run `fogactors flow resume {flow_id}`")


@flow.command()
@in_loop
async def resume(flow_id: Id, json: Json = False) -> int:
    """Resume a failed flow from the steps that failed.

    Exits 1 if the flow is running, has succeeded or was cancelled."""
    settings = remote_settings()
    async with connect(settings, "flow") as clients:
        store = await clients.open_store()
        bus = await clients.open_bus()
        is_resumed = await Operator(bus, store, result_ttl_s=settings.store.result_ttl_s).resume_flow(flow_id)
    outcome = "was resumed" if is_resumed else "was not resumed, because it is running, has succeeded or was cancelled"
    print_result(json, {"id": flow_id, "resumed": is_resumed}, f"{flow_id} {outcome}")
    return 0 if is_resumed else EXIT_NOT_RESUMED


def _print_table(found: list[UnfinishedFlow], now: datetime) -> None:
    table = PlainTable("flow", "name", "age", "finished", "KiB", numbers=("age", "finished", "KiB"), wrapped=("name",))
    for each in found:
        known = ("(corrupt)", "", "")
        if each.created:
            known = (each.name, span((now - each.created).total_seconds()), f"{each.finished}/{each.steps}")
        table.add_row(each.id, *known, number(each.bytes / 1024))
    create_console().print(table)


def _lines(found: FlowReport) -> list[str]:
    fields = {
        "flow": found.id,
        "name": found.name,
        "state": found.state,
        "created": f"{clock(found.created)} UTC" if found.created else "",
        "steps": ", ".join(f"{count} {state}" for state, count in found.counts.items()),
        "error": brief(found.error),
    }
    lines = [f"{label:<9}{value}" for label, value in fields.items() if value]
    steps = [f"{each.task_id} ({each.name}) {each.state}: {brief(each.error)}" for each in found.failed]
    return [*lines, "", *steps] if steps else lines
