"""The `fogactors damage` command, which lists and acknowledges reports of damaged data."""

from __future__ import annotations

import typer

from fogactors.cli.common import Json, in_loop, print_result, remote_store
from fogactors.ops.problems import count_of, damaged_classes_text

damage = typer.Typer()


@damage.callback(invoke_without_command=True)
def list_by_default(context: typer.Context, json: Json = False) -> None:
    """List reports of damaged data.

    Exits 1 if there is damage that has not been acknowledged."""
    if context.invoked_subcommand is None:
        _list(json)


@in_loop
async def _list(json: bool) -> int:
    async with remote_store("damage") as store:
        found = await store.damage.read()
    lines = [f"{f'{it.at:%Y-%m-%d %H:%M:%S} UTC ' if it.at else ''}{it.subject}: {it.detail}" for it in found.reports]
    if found.classes:
        lines.append(damaged_classes_text(found.classes))
    print_result(json, found, *lines or ["no damage found"])
    return 1 if found else 0


@damage.command()
@in_loop
async def acknowledge(json: Json = False) -> None:
    """Accept the losses, and delete the reports.

    Actors that may have lost their states then start from their defaults."""
    async with remote_store("damage") as store:
        found = await store.damage.read()
        await store.damage.acknowledge()
    resumed = "; actors without a state now start from their defaults" if found.classes else ""
    print_result(json, found, f"acknowledged {count_of(len(found.reports), 'report')}{resumed}")
