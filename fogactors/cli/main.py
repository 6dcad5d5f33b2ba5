"""The top-level command. Subcommands are imported on demand to keep startup fast."""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Final
lazy from importlib.metadata import version

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption
from typer.main import get_command, get_group

from fogactors.errors import ConfigError
from fogactors.logs.records import prevent_implicit_logging
from fogactors.parts import hooks
from fogactors.runtime import boot
from fogactors.runtime.process import exit_with_parent
from fogactors.runtime.project import state

_PANELS: Final = {
    "Run processes": {"up": "serve", "run": "serve", "worker": "serve"},
    "Manage tasks and actors": {
        "submit": "submit",
        "task": "task",
        "flow": "flow",
        "schedule": "schedule",
        "limit": "limit",
        "dlq": "dlq",
        "actor": "actor",
    },
    "Monitor": {
        "status": "status",
        "queues": "queues",
        "nodes": "nodes",
        "ping": "control",
        "probe": "probe",
        "tree": "check",
    },
    "Control workers": {"pause": "control", "resume": "control", "drain": "control"},
    "Configure": {
        "check": "check",
        "doctor": "doctor",
        "url": "data",
        "topology": "topology",
        "access": "access",
    },
    "Maintain data": {
        "backup": "data",
        "damage": "damage",
        "migrate": "migrate",
        "retire": "retire",
        "forget": "data",
        "cluster": "cluster",
    },
}
"""The core's commands by help panel, in display order, and the module that defines each function or `Typer` group."""
_EXTRA_ARGS: Final = ("resume",)
"""The commands that reject unexpected arguments themselves, in order to suggest another command."""
_HELP_OPTIONS: Final = ["-h", "--help"]


@cache
def _commands() -> dict[str, tuple[str, str]]:
    """Return the help panel and the module of each command, including those of the optional parts."""
    commands = {
        name: (panel, f"fogactors.cli.{module}")
        for panel, modules in _PANELS.items()
        for name, module in modules.items()
    }
    for part_commands in hooks("commands"):
        commands |= part_commands()
    return commands


class _LazyGroup(TyperGroup):
    """The top-level command group, based on `LazyGroup` in Click's documentation."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(_commands())

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        # For an unknown name, import all commands so that Typer can suggest the closest match.
        names = [cmd_name] if cmd_name in _commands() else list(_commands())
        for name in names:
            if name not in self.commands:
                self.commands[name] = _load(name)
                _hide_flag_types(self.commands[name])
        return self.commands.get(cmd_name)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _hide_flag_types(self)
        super().format_help(ctx, formatter)


def _hide_flag_types(command: Any) -> None:
    """Remove the `<bool>` that Typer prints after each flag of a command and its subcommands. Flags take no value."""
    context = typer.Context(command, help_option_names=_HELP_OPTIONS)
    for parameter in command.get_params(context):  # This includes `--help`, which the command creates once and caches.
        if isinstance(parameter, TyperOption) and parameter.is_flag:
            parameter.metavar = ""
    if isinstance(command, TyperGroup):
        for subcommand in command.commands.values():
            _hide_flag_types(subcommand)


def preload(arguments: Sequence[str]) -> None:
    """Import the module that defines the first command in `arguments`."""
    for word in arguments:
        if word in _commands():
            with suppress(ImportError):  # `main` repeats the import, and reports the error.
                _import_command(word)
            return


def _import_command(name: str) -> Any:
    """Import and return the function or the `Typer` group that implements a command."""
    _, module = _commands()[name]
    return getattr(import_module(module), name)


def _load(name: str) -> TyperCommand | TyperGroup:
    definition = _import_command(name)
    panel, _ = _commands()[name]
    if isinstance(definition, typer.Typer):
        group = get_group(definition)
        group.name = name
        group.rich_help_panel = panel
        return group

    wrapper = typer.Typer(add_completion=False)
    context_settings = {"allow_extra_args": name in _EXTRA_ARGS}
    wrapper.command(name, rich_help_panel=panel, context_settings=context_settings)(definition)
    command: Any = get_command(wrapper)
    return command


app = typer.Typer(
    name="fogactors",
    cls=_LazyGroup,
    description="Run tasks and event-driven actors on fog and edge machines without losing work.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": _HELP_OPTIONS},
)


def _version(wanted: bool) -> None:
    if wanted:
        print(f"fogactors {version('fogactors')}")
        raise typer.Exit


@app.callback()
def options(
    config: Annotated[
        Path | None,
        typer.Option("--config", "-c", metavar="FILE", description="Use this file instead of actors.toml."),
    ] = None,
    debug: Annotated[bool, typer.Option("--debug", description="Show tracebacks, and let profilers attach.")] = False,
    show_version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, description="Print the version and exit.")
    ] = False,
    parent: Annotated[int | None, typer.Option("--parent", hidden=True)] = None,
) -> None:
    """Store the global options."""
    del show_version
    state.config = config
    state.debug = debug
    state.origins = (Path(),)
    if parent is not None:  # `fogactors demo` passes this option to its subprocesses.
        exit_with_parent(parent)


def _failed_command(error: typer.TyperException) -> str:
    """Return the command that a usage error refers to, such as `fogactors dlq list`."""
    names: list[str] = []
    context = getattr(error, "ctx", None)
    # Skip the root command, because its name depends on how Python was started.
    while context is not None and context.parent is not None:
        names.insert(0, context.info_name)
        context = context.parent
    return " ".join(["fogactors", *names])


def _check_encoding(arguments: Sequence[str]) -> None:
    """Raise `ConfigError` if an argument is not UTF-8. The error omits the argument, which may be a secret."""
    for position, argument in enumerate(arguments, start=1):
        try:
            argument.encode()
        except UnicodeEncodeError as error:
            byte = os.fsencode(argument[error.start]).hex()
            raise ConfigError(
                f"command-line argument {position} is not valid UTF-8: it contains the byte 0x{byte}; "
                "use a UTF-8 terminal, or convert the text with iconv"
            ) from None


def main(program: typer.Typer = app) -> None:
    """Run a command, and convert any error into a one-line message and an exit code."""
    reconfigure = getattr(sys.stdout, "reconfigure", None)
    if reconfigure:  # The locale's encoding may lack some characters.
        reconfigure(encoding="utf-8", errors="backslashreplace")
    prevent_implicit_logging()
    try:
        _check_encoding(sys.argv[1:])
        code = program(standalone_mode=False)
    except typer.Exit as leave:
        code = leave.exit_code
    except typer.Abort:
        code = 130
    except typer.TyperException as error:
        if message := error.format_message():  # The message is empty if Typer has printed the help instead.
            print(f"fogactors: {message} (see `{_failed_command(error)} --help`)", file=sys.stderr)
        code = error.exit_code
    except Exception as error:
        code = boot.report(error, debug=state.debug)
    sys.exit(code if isinstance(code, int) else 0)
