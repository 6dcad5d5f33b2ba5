"""The handshake of a Redis connection.

The connection's name only helps with debugging, but the `client_name` option of redis-py fails the connection if the
server has renamed or denied `CLIENT`. The handshakes in this module ignore that error.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
from redis.asyncio import ConnectionPool
from redis.exceptions import ResponseError

from fogactors.latency import RoundTrip
from fogactors.timings import METERED_IDLE_S, Timings


class NamedPool(ConnectionPool):
    """A pool of asynchronous connections that `CLIENT LIST` shows under `name`.

    The pool does not use the `redis_connect_func` option, which emits a `DeprecationWarning` on Python 3.14.
    """

    def __init__(self, *, name: str, round_trip: RoundTrip, **options: Any) -> None:
        super().__init__(**options)  # pyright: ignore[reportUnknownMemberType]
        self._name = name
        self._round_trip = round_trip

    def make_connection(self) -> Any:
        connection: Any = super().make_connection()
        _set_default_user(connection)
        connection.register_connect_callback(self._set_name)
        return connection

    async def _set_name(self, connection: Any) -> None:
        sent_at = anyio.current_time()
        await connection.send_command("CLIENT", "SETNAME", self._name)
        with suppress(ResponseError):
            await connection.read_response()
        # On a slow link, the first request may time out. This measurement extends the timeout of the next one.
        self._round_trip.record(sent_at, anyio.current_time())


def blocking_login(name: str) -> Callable[[Any], None]:
    """Return the `redis_connect_func` for a blocking connection. `CLIENT LIST` shows `name`."""

    def log_in(connection: Any) -> None:
        _set_default_user(connection)
        connection.on_connect()
        connection.send_command("CLIENT", "SETNAME", name)
        with suppress(ResponseError):
            connection.read_response()

    return log_in


def keepalive_options(timings: Timings) -> dict[str, Any]:
    """Return the TCP keepalive options for redis-py, which by default probes each idle connection every 30 seconds."""
    if not (timings.is_metered and hasattr(socket, "TCP_KEEPIDLE")):
        return {}
    idle_s = METERED_IDLE_S + 10  # A connection that is polled needs no probes.
    return {"socket_keepalive_options": {socket.TCP_KEEPIDLE: idle_s, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 3}}


def _set_default_user(connection: Any) -> None:
    # A server without a password rejects `AUTH password`, but accepts `AUTH default password`.
    if connection.password and not connection.username:
        connection.username = "default"
