"""The probes `/livez` and `/readyz`, on a port of their own.

A separate thread responds, so that a blocked event loop can be reported. The loop records its health twice a second,
and the thread reads the latest record.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Generator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Final

from fogactors.errors import ConfigError
from fogactors.observe.http import Handler, HttpServer
from fogactors.role_config import HeartbeatConfig
from fogactors.roles.health import Health

TICK_S: Final = 0.5
"""Seconds between two health records, and so the maximum age of a response."""


class _Handler(Handler):
    server: ProbeServer  # pyright: ignore[reportIncompatibleVariableOverride]

    def do_GET(self) -> None:  # noqa: N802 - the library's name
        match self.path.partition("?")[0]:
            case "/livez":
                report = self.server.health.report("livez", self.server.silent_s)
            case "/readyz":
                report = self.server.health.report("readyz", self.server.silent_s)
            case _:
                self.send_error(HTTPStatus.NOT_FOUND, "there are /livez and /readyz")
                return
        body = json.dumps({"ok": report.ok, "facts": report.checks}).encode() + b"\n"
        self.send_response(HTTPStatus.OK if report.ok else HTTPStatus.SERVICE_UNAVAILABLE)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815 - the library's name


class ProbeServer(HttpServer):
    """A server of probes, made and closed on the event loop that it watches. `port` 0 takes any free port, which
    `address` names."""

    def __init__(self, host: str, port: int, health: Health) -> None:
        self.health = health
        self._turned = time.monotonic()
        health.run_checks()
        super().__init__(host, port, _Handler, "fogactors probe")
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    @property
    def silent_s(self) -> float:
        return time.monotonic() - self._turned

    def _tick(self) -> None:
        self._turned = time.monotonic()
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        self.health.run_checks()

    def close(self) -> None:
        self._timer.cancel()
        super().close()


@contextmanager
def probing(host: str, port: int, *, dead_s: float = HeartbeatConfig().loop_dead_s) -> Generator[Health]:
    """Answer probes while the body runs, or none with port 0.

    Raises:
        ConfigError: the port is taken, or may not be used.
    """
    health = Health(dead_s=dead_s)
    if port == 0:
        yield health
        return
    try:
        server = ProbeServer(host, port, health)
    except OSError as error:
        text = f"[probe] host = {host!r}, port = {port}: cannot be listened on: {error.strerror or error}"
        raise ConfigError(f"{text}; each process needs a port of its own") from error
    try:
        yield health
    finally:
        server.close()
