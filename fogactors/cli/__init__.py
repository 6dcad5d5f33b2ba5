"""The command `fogactors`. Each command is imported only when it is called, so that it starts quickly."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command, get_group

from fogactors.cli.common import state
from fogactors.runtime import boot

__all__ = ["app", "main"]

_COMMANDS: Final = {
    "demo": "demo:demo",
    "up": "serve:up",
    "backup": "serve:backup",
    "forget": "listen:forget",
    "migrate": "migrate:migrate",
    "run": "serve:run",
    "worker": "serve:worker",
    "submit": "submit:submit",
    "cancel": "control:cancel",
    "where": "control:where",
    "check": "check:check",
    "tree": "check:tree",
    "status": "status:status",
    "doctor": "doctor:doctor",
    "ping": "control:ping",
    "nodes": "nodes:nodes",
    "queues": "queues:queues",
    "pause": "control:pause",
    "resume": "control:resume",
    "drain": "control:drain",
    "schedule": "schedule:schedule",
    "dlq": "dlq:dlq",
    "topology": "topology:topology",
    "probe": "probe:probe",
    "access": "access:access",
    "cluster": "cluster:cluster",
}
"""Command to `module:name` of its function, or of its own `Typer`, in the order of the help."""


class _LazyGroup(TyperGroup):
    """The group of all commands, after `LazyGroup` in click's documentation."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        # A wrong name imports all commands, so that typer can suggest the nearest one.
        for name in (cmd_name,) if cmd_name in _COMMANDS else _COMMANDS:
            if name not in self.commands:
                self.commands[name] = _load(name, _COMMANDS[name])
        return self.commands.get(cmd_name)


def _load(name: str, target: str) -> TyperCommand | TyperGroup:
    module, _, attribute = target.partition(":")
    found = getattr(import_module(f"{__name__}.{module}"), attribute)
    if isinstance(found, typer.Typer):
        group = get_group(found)
        group.name = name
        return group
    alone = typer.Typer(add_completion=False)
    alone.command(name)(found)
    command: Any = get_command(alone)
    return command


app = typer.Typer(
    name="fogactors",
    cls=_LazyGroup,
    help="Event-driven actors that schedule work over fog and edge machines, and lose none of it.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version  # imports all of `email`

        print(f"fogactors {version('fogactors')}")
        raise typer.Exit


@app.callback()
def options(
    config: Annotated[
        Path | None, typer.Option("--config", "-c", metavar="FILE", help="Instead of actors.toml in this folder.")
    ] = None,
    debug: Annotated[bool, typer.Option("--debug", help="Show tracebacks.")] = False,
    show_version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Store the options before the command."""
    del show_version
    state.config = config
    state.debug = debug


def main(program: typer.Typer = app) -> None:
    """Run a command. Every error becomes one line and an exit code."""
    try:
        code = program(standalone_mode=False)
    except typer.Exit as leave:
        code = leave.exit_code
    except typer.Abort:
        code = 130
    except typer.TyperException as error:
        print(f"fogactors: {error.format_message()} (see `fogactors --help`)", file=sys.stderr)
        code = error.exit_code
    except Exception as error:
        code = boot.report(error, debug=state.debug)
    sys.exit(code if isinstance(code, int) else 0)
