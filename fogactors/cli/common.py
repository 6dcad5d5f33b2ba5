"""Global options, settings, arguments, output, and a way to run coroutines, for all commands."""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, NoReturn, ParamSpec

import anyio
import msgspec
import typer

from fogactors.config.check import check
from fogactors.config.settings import URL_VARIABLE, Settings, load, with_urls
from fogactors.errors import ConfigError
from fogactors.runtime import boot
from fogactors.runtime.discovery import attach, find_for_command, remember, use, with_instance
from fogactors.text import printable, printable_json

P = ParamSpec("P")


@dataclass(slots=True)
class _State:
    """The options before the command."""

    config: Path | None = None
    debug: bool = False


state = _State()

Imports = Annotated[
    list[str] | None, typer.Option("--import", "-i", metavar="MODULE", help="A module that defines tasks; repeatable.")
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Arguments = Annotated[
    list[str] | None, typer.Argument(metavar="[KEY=VALUE]...", help="Arguments; a value is JSON, or else text.")
]
ArgumentsJson = Annotated[str | None, typer.Option("--args", metavar="JSON", help="All arguments as one object.")]
OutFile = Annotated[Path | None, typer.Option("--out", "-o", metavar="FILE", help="Instead of standard output.")]


def load_settings(
    imports: list[str] | None = None, urls: Mapping[str, str | None] | None = None, *, is_client: bool = True
) -> Settings:
    """Load `--config`, or `actors.toml` in this folder, or the defaults. Raises `ConfigError`.

    Args:
        imports: More modules of tasks.
        urls: `bus` and `store` to their URLs from the command line.
        is_client: whether to use the broker that `FOGACTORS_URL` names.
    """
    env = with_urls(os.environ, **(urls or {}))
    if not is_client:
        env.pop(URL_VARIABLE, None)
    settings = load(state.config, env, default_ok=True)
    # Task modules may lie in the current folder, which only `python -m` searches by itself.
    if "" not in sys.path:
        sys.path.insert(0, "")
    if imports:
        modules = (*settings.tasks.modules, *imports)
        settings = replace(settings, tasks=replace(settings.tasks, modules=modules))
    return settings


def remote_settings(imports: list[str] | None = None) -> Settings:
    """Load settings as `load_settings` does, for a command that asks a broker: the one that they name, or that of the
    project's `fogactors up`. Raises `ConfigError`, and `BusUnavailable` if that instance is stopped."""
    settings = load_settings(imports)
    if settings.is_unconfigured and (link := find_for_command()):
        return with_instance(settings, use(link).url)
    if settings.bus.is_embedded:
        raise ConfigError(
            "there is no broker to ask: [bus] url is memory://, and no `fogactors up` runs; start one, or name a "
            "RabbitMQ, amqp://..."
        )
    return settings


def checked_settings(
    imports: list[str] | None = None,
    urls: Mapping[str, str | None] | None = None,
    *,
    is_client: bool = True,
) -> Settings:
    """Load settings as `load_settings` does, and raise `ConfigError` for the errors that `fogactors check` finds."""
    settings = load_settings(imports, urls, is_client=is_client)
    errors = [finding for finding in check(settings) if finding.level == "error"]
    if errors:
        more = f" (and {len(errors) - 1} more; see `fogactors check`)" if len(errors) > 1 else ""
        raise ConfigError(f"{errors[0].key}: {errors[0].text}{more}")
    return settings


def with_discovered(settings: Settings, service: str = "") -> Settings:
    """Return settings that use `fogactors up` if no broker is configured, waiting up to `[bus] boot_wait_s` for it.

    Raises:
        BusUnavailable: The instance that this project or `service` uses is not running.
    """
    if settings.is_unconfigured and (link := find_for_command(service)):
        return with_instance(settings, anyio.run(attach, link, service, settings.bus.boot_wait_s).url)
    if service:
        remember(service, settings.bus.url)
    return settings


def run(main: Callable[[], Awaitable[int]]) -> NoReturn:
    """Run a command's coroutine and leave with its exit code."""
    raise typer.Exit(boot.run(main, debug=state.debug))


def in_loop(command: Callable[P, Awaitable[int]]) -> Callable[P, NoReturn]:
    """Turn a coroutine function into a command, which exits with its result."""

    @wraps(command)
    def run_command(*args: P.args, **kwargs: P.kwargs) -> NoReturn:
        run(lambda: command(*args, **kwargs))

    return run_command


def task_arguments(pairs: list[str] | None, whole: str | None) -> dict[str, Any]:
    """Return the arguments of a task from `KEY=VALUE` or `--args`. Raises `ConfigError`."""
    if whole is not None:
        if pairs:
            raise ConfigError("give the arguments as KEY=VALUE or with --args, not both")
        try:
            return msgspec.json.decode(whole, type=dict[str, msgspec.Raw])  # raw: numbers may have more than 64 bits
        except msgspec.ValidationError:
            raise ConfigError('--args must be a JSON object, e.g. \'{"path": "a.bin"}\'') from None
        except msgspec.DecodeError as error:
            raise ConfigError(f"--args is not JSON: {error}") from error
    values: dict[str, Any] = {}
    for pair in pairs or ():
        key, separator, text = pair.partition("=")
        if not separator or not key:
            raise ConfigError(f"an argument is KEY=VALUE, got {pair!r}")
        try:
            values[key] = msgspec.json.decode(text)
        except msgspec.DecodeError:
            values[key] = text
    return values


@contextmanager
def output_file(out: Path) -> Generator[Callable[[bytes], None]]:
    """Open the file of `--out` and provide a function that writes a line. Both raise `ConfigError`."""

    def write_error(error: OSError) -> ConfigError:
        return ConfigError(f"--out {out} cannot be written: {error.strerror or error}")

    def write(line: bytes) -> None:
        try:
            if file.write(line + b"\n") != len(line) + 1:
                raise OSError("the disk is full")
        except OSError as error:
            raise write_error(error) from error

    try:
        # Unbuffered, so that other programs can follow the file, and closing it cannot fail.
        file = out.open("wb", buffering=0)
    except OSError as error:
        raise write_error(error) from error
    with file:
        yield write


def print_line(text: str) -> None:
    """Print a line of output, with control characters escaped: it may contain text from anybody."""
    print(printable(text))


def print_stderr(text: str) -> None:
    """Print a message to standard error."""
    print(f"fogactors: {printable(text)}", file=sys.stderr)


def print_json(value: Any) -> None:
    """Print a value as JSON, indented."""
    print(printable_json(msgspec.json.format(msgspec.json.encode(value, enc_hook=str)).decode()))


def print_result(json: bool, value: Any, *lines: str) -> None:
    """Print a command's result: `value` with `--json`, otherwise `lines`."""
    if json:
        print_json(value)
    else:
        for line in lines:
            print_line(line)
