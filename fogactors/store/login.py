"""The handshake of a Redis connection, for the `redis_connect_func` option of redis-py.

The connection's name only helps with debugging, but the `client_name` option fails the connection if the server has
renamed or denied `CLIENT`. These functions ignore that error.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from redis.exceptions import ResponseError


def async_login(name: str) -> Callable[[Any], Awaitable[None]]:
    """Return the handshake for an asynchronous connection. `CLIENT LIST` shows `name`."""

    async def log_in(connection: Any) -> None:
        _set_default_user(connection)
        await connection.on_connect()
        await connection.send_command("CLIENT", "SETNAME", name)
        with suppress(ResponseError):
            await connection.read_response()

    return log_in


def blocking_login(name: str) -> Callable[[Any], None]:
    """Return the handshake for a blocking connection. `CLIENT LIST` shows `name`."""

    def log_in(connection: Any) -> None:
        _set_default_user(connection)
        connection.on_connect()
        connection.send_command("CLIENT", "SETNAME", name)
        with suppress(ResponseError):
            connection.read_response()

    return log_in


def _set_default_user(connection: Any) -> None:
    # A server without a password rejects `AUTH password`, but accepts `AUTH default password`.
    if connection.password and not connection.username:
        connection.username = "default"
