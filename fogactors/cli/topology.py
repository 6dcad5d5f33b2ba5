"""`fogactors topology`: show, apply, compare and export exchanges, queues, bindings and policies."""

from __future__ import annotations

from typing import Annotated

import msgspec
import typer

from fogactors.cli.common import (
    Json,
    OutFile,
    in_loop,
    load_settings,
    output_file,
    print_json,
    print_result,
    remote_settings,
)
from fogactors.ops.problems import count_of
from fogactors.ops.topology import apply_topology, require_management
from fogactors.runtime.boot import print_stderr
from fogactors.runtime.config.cluster import boot_definitions, topology_definitions
from fogactors.runtime.config.topology import topology_of
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.wire import Topology
from fogactors.wire.definitions import definitions, policy_definition

EXIT_DIFFERENT = 2

topology = typer.Typer(help="Show, apply, compare and export exchanges, queues and policies.", no_args_is_help=True)


@topology.command()
def show(json: Json = False) -> None:
    """Show the exchanges, queues and policies that actors.toml describes.

    Does not connect to the broker."""
    wanted = topology_of(load_settings())
    if json:
        print_json(definitions(wanted, "/fog"))
        return
    console = create_console()
    table = PlainTable("exchange", "type")
    for exchange in wanted.exchanges:
        table.add_row(exchange.name, exchange.type)
    console.print(table, "")
    table = PlainTable("queue", "type", "bound to")
    policies: dict[str, list[str]] = {}
    for queue in (*wanted.queues, *(family.queue for family in wanted.families)):
        bound = ", ".join(f"{each.exchange} {each.key}".strip() for each in wanted.bindings if each.queue == queue.name)
        table.add_row(queue.name, queue.type, bound)
        policy = "\n".join(
            f"{key} {'(default)' if value == '' else value}" for key, value in policy_definition(queue).items()
        )
        policies.setdefault(policy, []).append(queue.name)
    console.print(table, "")
    # Allow wrapping, because the names of a queue and its delay queue may not fit on one 80-column line.
    table = PlainTable("policy", "applies to", wrapped=("policy", "applies to"))
    for policy, queues in policies.items():
        table.add_row(policy + "\n", "\n".join(queues) + "\n")
    console.print(table)


@topology.command()
@in_loop
async def apply(
    create_vhost: Annotated[bool, typer.Option("--create-vhost", help="Create the virtual host first.")] = False,
    json: Json = False,
) -> int:
    """Create missing exchanges, queues and bindings on the broker, and update its policies.

    The command is safe to repeat. Exits 2 if differences remain."""
    done = await apply_topology(remote_settings(), create_vhost=create_vhost)
    applied = f"{count_of(done.applied, 'change')} applied" if done.applied or done.left else "already up to date"
    left = [f"not applied: {each}" for each in done.left]  # RabbitMQ operator policies override fogactors policies.
    print_result(json, {"mended": done.applied, "left": done.left}, f"{_count(done.topology)}: {applied}", *left)
    return EXIT_DIFFERENT if done.left else 0


@topology.command()
@in_loop
async def diff(json: Json = False) -> int:
    """List the differences between actors.toml and the broker.

    Exits 2 if there are differences."""
    settings = remote_settings()
    wanted = topology_of(settings)
    async with require_management(settings) as management:
        found = await management.diff(wanted)
    lines = [str(each) for each in found] or [f"{_count(wanted)}: no differences"]
    print_result(json, found, *lines)
    return EXIT_DIFFERENT if found else 0


def _count(wanted: Topology) -> str:
    return f"{len(wanted.exchanges)} exchanges, {len(wanted.queues)} queues, {len(wanted.bindings)} bindings"


@topology.command()
def export(
    out: OutFile = None,
    no_users: Annotated[
        bool, typer.Option("--no-users", help="Omit users and permissions, for import into an existing broker.")
    ] = False,
) -> None:
    """Print a definitions.json file for the broker to load. By default, it includes users and password hashes."""
    settings = load_settings()
    found, added = (topology_definitions(settings), ()) if no_users else boot_definitions(settings)
    if added:
        print_stderr(
            f"[users] has no passwords, so the logins in [bus] are exported as administrators: {', '.join(added)}"
        )
    text = msgspec.json.format(msgspec.json.encode(found))
    if out is None:
        print(text.decode())
        return
    with output_file(out) as write:
        write(text)
