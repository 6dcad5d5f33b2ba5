"""The `fogactors damage` command, which lists and acknowledges reports of damaged data."""

from __future__ import annotations

import typer

from fogactors.cli.common import Json, in_loop, print_result, remote_store
from fogactors.ops.formats import count_of
from fogactors.ops.problems.store import damaged_classes_text
from fogactors.store.damage import DamageReport

damage = typer.Typer()


@damage.callback(invoke_without_command=True)
def list_by_default(context: typer.Context, json: Json = False) -> None:
    """List reports of damaged data, and of deleted topology that has been restored.

    Exits 1 if there is damage that has not been acknowledged."""
    if context.invoked_subcommand is None:
        _list(json)


@in_loop
async def _list(json: bool) -> int:
    async with remote_store("damage") as store:
        losses = await store.damage.read()
    lines = [_describe(report) for report in losses.reports]
    if losses.classes:
        lines.append(damaged_classes_text(losses.classes))
    print_result(json, losses, *lines or ["no damage found"])
    return 1 if losses else 0


def _describe(report: DamageReport) -> str:
    line = f"{report.subject}: {report.detail}"
    if report.at:
        return f"{report.at:%Y-%m-%d %H:%M:%S} UTC {line}"
    return line


@damage.command()
@in_loop
async def acknowledge(json: Json = False) -> None:
    """Accept the losses, and delete the reports.

    Actors that may have lost their states then start from their defaults."""
    async with remote_store("damage") as store:
        losses = await store.damage.read()
        await store.damage.acknowledge()
    text = f"acknowledged {count_of(len(losses.reports), 'report')}"
    if losses.classes:
        text += "; actors without a state now start from their defaults"
    print_result(json, losses, text)
