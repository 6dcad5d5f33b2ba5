"""`fogactors probe`: ask a process on this machine, or in this container, whether it is alive or ready.

Healthchecks run it every few seconds in every container, on small machines. So it avoids typer and the loader of
settings, which take four times as long as the rest: it reads its two settings itself, and leaves unusual cases to
`fogactors.cli.probe`.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, cast

from fogactors.text import printable

QUESTIONS: Final = ("livez", "readyz")
TIMEOUT_S: Final = 3.0

_HOST: Final = "127.0.0.1"
_LOCAL: Final = {"0.0.0.0": _HOST, "": _HOST, "::": "::1"}  # noqa: S104 - a process that listens on all addresses is asked here
_SETTING: Final = "FOGACTORS_PROBE__"
_FILE: Final = "actors.toml"


def main(words: list[str]) -> int | None:
    """Answer the command line behind `probe`, and return the exit code; None: the full command must handle it."""
    if len(words) != 1 or words[0] not in QUESTIONS:
        return None
    address = plain_address(os.environ)
    if address is None:
        return None
    response = ask(words[0], *address)
    for line in lines(response):
        print(printable(line))
    return 0 if response["ok"] else 1


def plain_address(env: Mapping[str, str]) -> tuple[str, int] | None:
    """Return host and port as the loader would; None: the loader must read them, from a secret file or invalid
    values."""
    if any(name.startswith(_SETTING) and name.endswith("_FILE") for name in env):
        return None
    host: Any = env.get(f"{_SETTING}HOST")
    port: Any = env.get(f"{_SETTING}PORT")
    port = int(port) if port is not None and port.isdecimal() else port
    if host is None or port is None:
        table = _table()
        if table is None:
            return None
        host = table.get("host", _HOST) if host is None else host
        port = table.get("port", 0) if port is None else port
    return (host, port) if isinstance(host, str) and type(port) is int and 0 < port < 65536 else None


def _table() -> dict[str, Any] | None:
    import tomllib  # needed only without the variables

    try:
        table: Any = tomllib.loads(Path(_FILE).read_text(encoding="utf-8-sig")).get("probe", {})
    except FileNotFoundError:
        return {}
    except (OSError, ValueError):
        return None
    return cast("dict[str, Any]", table) if isinstance(table, dict) and {*table} <= {"host", "port"} else None


def ask(question: str, host: str, port: int, timeout: float = TIMEOUT_S) -> dict[str, Any]:
    """Return the answer of the process: `ok`, and `facts` by name. No answer is a fact, too."""
    host = _LOCAL.get(host, host)
    try:
        with socket.create_connection((host, port), timeout) as connection:
            connection.sendall(f"GET /{question} HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
            with connection.makefile("rb") as stream:
                head, _, body = stream.read().partition(b"\r\n\r\n")
        response = json.loads(body)
        return {"ok": bool(response["ok"]) and b" 200 " in head.split(b"\r\n", 1)[0], "facts": dict(response["facts"])}
    except (OSError, ValueError, KeyError, TypeError) as error:
        what = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        return {"ok": False, "facts": {"probe": f"no answer from {host}:{port}: {what}"}}


def lines(response: Mapping[str, Any]) -> list[str]:
    """Return the answer as text: `ok`, or a line for each problem."""
    wrong = [f"{name}: {text}" for name, text in response["facts"].items() if text != "ok"]
    return wrong or ["ok" if response["ok"] else "not ok"]
