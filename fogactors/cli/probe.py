"""`fogactors probe` with options. Without them `fogactors.ops.probe` runs, which starts faster."""

from __future__ import annotations

from typing import Annotated, Literal

import typer

from fogactors.cli.common import Json, load_settings, print_result
from fogactors.errors import ConfigError
from fogactors.ops.probe import TIMEOUT_S, ask, lines


def probe(
    question: Annotated[Literal["livez", "readyz"], typer.Argument(help="Whether it is alive, or ready to work.")],
    timeout: Annotated[float, typer.Option("--timeout", metavar="SECONDS", help="How long to wait.")] = TIMEOUT_S,
    json: Json = False,
) -> None:
    """Ask a process on this machine whether it is healthy, on the port of actors.toml (table probe).

    Exits 1 when it is not."""
    settings = load_settings().probe
    if settings.port == 0:
        raise ConfigError("[probe] port is 0, so no process answers probes; set it, e.g. FOGACTORS_PROBE__PORT=9101")
    response = ask(question, settings.host, settings.port, timeout)
    print_result(json, response, *lines(response))
    raise typer.Exit(0 if response["ok"] else 1)
