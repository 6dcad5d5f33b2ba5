"""The `fogactors actor` commands, which inspect and unblock durable actors. They connect only to the store."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

import typer

from fogactors.actors.inspection import ActorInspection
from fogactors.actors.turn import ActorProblem
from fogactors.cli.common import Json, in_loop, print_json, print_line, print_result, print_stderr, remote_store
from fogactors.errors import ActorError, ConfigError
from fogactors.observe.terminal import PlainTable, create_console
from fogactors.ops import actors
from fogactors.ops.formats import clock, span

actor = typer.Typer(help="List, show and unblock durable actors.", no_args_is_help=True)

Address = Annotated[str, typer.Argument(metavar="SERVICE/CLASS/KEY", help="The actor, such as shop/Cart/alice.")]


@actor.command("list")
@in_loop
async def list_(
    actor_type: Annotated[str, typer.Argument(metavar="[SERVICE/CLASS]", help="List the keys of this type.")] = "",
    limit: Annotated[int, typer.Option("--limit", min=1, metavar="N", help="List at most N actors.")] = 50,
    json: Json = False,
) -> None:
    """List the actor types and the blocked or retrying actors, or the keys of one type."""
    if actor_type and actor_type.count("/") != 1:
        raise ConfigError(f"expected an actor type, such as shop/Cart, not {actor_type!r}")
    async with remote_store("actor") as store:
        if actor_type:
            keys = await ActorInspection(store).keys(actor_type, limit + 1)
            print_result(json, keys[:limit], *keys[:limit])
            if not keys:
                print_stderr(f"no actor of type {actor_type} has a stored state")
            has_more = len(keys) > limit
        else:
            found = await actors.summarize(store, limit)
            (print_json if json else _print_summary)(found)
            has_more = sum(each.blocked + each.retrying for each in found.types.values()) > limit
    if has_more:
        print_stderr(f"only {limit} of the actors are listed; raise --limit to list more")


@actor.command()
@in_loop
async def show(
    address: Address,
    limit: Annotated[int, typer.Option("--limit", min=1, metavar="N", help="Show at most N messages.")] = 10,
    json: Json = False,
) -> None:
    """Show an actor's state, timers and mailbox, and why it is blocked."""
    async with remote_store("actor") as store:
        found = await actors.report(store, address, limit)
    if found is None:
        raise ActorError(actors.no_actor(address))
    print_result(json, found, *(f"{label:<9}{value}" for label, value in _fields(found) if value))


@actor.command()
@in_loop
async def skip(address: Address, json: Json = False) -> None:
    """Dead-letter the first message of a blocked or retrying actor. If it is an ask, the caller receives an error."""
    async with remote_store("actor") as store:
        message = await actors.skip(store, address)
    text = f"a worker will skip the first message of {address} ({message.method or 'undecodable'})"
    print_result(json, {"address": address, "skipped": message}, text)


def _print_summary(found: actors.ActorSummary) -> None:
    if not found.types:
        print_stderr("no actors found; an actor type appears once it has received a message")
        return
    counts = ("stored", "ready", "blocked", "retrying")
    table = PlainTable("type", *counts, numbers=counts)
    for name, each in found.types.items():
        table.add_row(name, *(f"{getattr(each, count):,}" for count in counts))
    create_console().print(table)
    for name in found.stalled:
        print_line(f"{name}: no worker claims the ready actors; start a worker for the service")
    for service in found.overdue:
        print_line(f"{service}: timers or retries are overdue; check that a worker runs and the store is not full")
    for address, problem in found.problems.items():
        print_line(f"{address}: {_describe(problem)}")


def _describe(problem: ActorProblem) -> str:
    state = f"blocked for about {span(problem.waited_s)}" if problem.waited_s else f"attempt {problem.attempts} failed"
    return f"{state}{' (skip requested)' if problem.skip else ''}: {problem.error}"


def _fields(found: actors.ActorReport) -> Iterator[tuple[str, str]]:
    yield "actor", found.address
    yield "version", str(found.version) if found.version is not None else found.state and "(undecodable record)"
    yield "state", found.state or "(not stored)"
    for each in found.timers:
        due = "in the mailbox" if each.due is None else f"due {clock(each.due)} UTC"
        yield "timer", f"{each.method} {each.args}, {due}{f', every {span(each.period_s)}' if each.period_s else ''}"
    yield "problem", _describe(found.problem) if found.problem else ""
    yield "crashes", str(found.crashes or "")
    yield "mailbox", f"{found.mailbox:,}"
    for each in found.messages:
        yield "message", f"{each.method or '(undecodable)'} {each.args}"
