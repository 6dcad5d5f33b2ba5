"""Resolve the host names of Redis servers in a way that tolerates failed hosts.

redis-py resolves host names with the event loop's resolver, which causes two problems:

- The name of a failed host may no longer resolve, and each lookup can then take ten seconds. uvloop runs only two
  lookups at a time and cannot cancel them, so later lookups, including those for the brokers, could wait for minutes.
- All addresses of a name share one connect timeout. If the first address is outdated, the others are never tried.

The connection classes in this module resolve the name in a dedicated thread. A non-TLS connection then tries each
address separately. A TLS connection still passes the name to the event loop after the lookup succeeds, because redis-py
verifies the certificate against `host`.
"""

from __future__ import annotations

import asyncio
import math
import socket
from functools import partial
from ipaddress import ip_address
from time import monotonic
from typing import Any, Final

import redis
from redis.asyncio import Connection, ConnectionPool, SSLConnection

from fogactors.util.bridge import in_new_thread

CONNECT: Final = "connect_check_health" if hasattr(Connection, "connect_check_health") else "connect"
"""The method through which redis-py opens every connection. It was renamed in version 6."""


def isolate_lookups(pool: ConnectionPool) -> None:
    """Configure a pool to use this module's connection classes, unless it connects to an IP address or Unix socket."""
    options: dict[str, Any] = pool.connection_kwargs  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
    if "host" not in options or _is_address(options["host"]):
        return
    if issubclass(pool.connection_class, SSLConnection):
        pool.connection_class = _TlsConnection
    else:
        pool.connection_class, options["failed_at"] = _Connection, {}


class _Connection(Connection):
    """A connection that tries each address of its host, with previously failed addresses last.

    Args:
        failed_at: The monotonic time of the last failure for each address, shared by all connections in the pool.
    """

    host: str

    def __init__(self, *, failed_at: dict[str, float], **options: Any) -> None:
        super().__init__(**options)  # pyright: ignore[reportUnknownMemberType]
        self._failed_at = failed_at

    async def resolve_and_connect(self, *args: Any, **options: Any) -> None:
        if self.is_connected:
            return
        name = self.host
        addresses = sorted(await _resolve(name), key=lambda each: self._failed_at.get(each, -math.inf))
        for address in addresses:
            self.host = address
            try:
                await getattr(super(), CONNECT)(*args, **options)
            except (redis.ConnectionError, redis.TimeoutError, asyncio.CancelledError) as error:
                # The caller's timeout may cancel the attempt before the connect timeout.
                self._failed_at[address] = monotonic()
                # Subclasses of the Redis errors indicate a reply from the server, such as an authentication failure.
                if type(error) not in (redis.ConnectionError, redis.TimeoutError):
                    raise
                if address == addresses[-1]:
                    raise type(error)(str(error).replace(address, name, 1)) from error
            else:
                self._failed_at.pop(address, None)
                return
            finally:
                self.host = name


class _TlsConnection(SSLConnection):
    host: str

    async def resolve_and_connect(self, *args: Any, **options: Any) -> None:
        if not self.is_connected:
            await _resolve(self.host)
        await getattr(super(), CONNECT)(*args, **options)


setattr(_Connection, CONNECT, _Connection.resolve_and_connect)
setattr(_TlsConnection, CONNECT, _TlsConnection.resolve_and_connect)


async def _resolve(host: str) -> list[str]:
    try:
        found = await in_new_thread(partial(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM))
    except (OSError, UnicodeError) as error:
        raise redis.ConnectionError(f"cannot resolve {host}: {error}") from error
    # `getnameinfo` includes the zone ID of a link-local IPv6 address. With these flags, it does not block.
    flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    return list(dict.fromkeys(socket.getnameinfo(each[4], flags)[0] for each in found))


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
