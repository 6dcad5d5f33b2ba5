"""Handshakes and transfer progress tracking for Redis connections.

The connection's name only helps with debugging, but the `client_name` option of redis-py fails the connection if the
server has renamed or denied `CLIENT`. The handshakes in this module ignore that error.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import anyio
import redis
from redis.asyncio import ConnectionPool
from redis.connection import HiredisRespSerializer
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import MasterDownError, ReadOnlyError, ResponseError
from redis.utils import HIREDIS_AVAILABLE

from fogactors.store.dns import CONNECT
from fogactors.store.outage import SILENCE_S
from fogactors.store.timeouts import SEGMENT_BYTES, RequestTimeout, current_timeout, upload_s
from fogactors.util.clock import loop_time
from fogactors.util.latency import RoundTrip
from fogactors.util.timings import METERED_IDLE_S, Timings

NO_CLIENT_INFO: Final[dict[str, Any]] = dict.fromkeys(
    ["driver_info"] if hasattr(redis, "DriverInfo") else ["lib_name", "lib_version"]
)
"""The options that skip `CLIENT SETINFO`. Redis 7.0 lacks this command, and rejects an ACL that lists it."""
RETRY_AFTER: Final = (RedisConnectionError, ReadOnlyError, MasterDownError)
"""The errors that make redis-py reconnect and retry.

Reconnecting is necessary after a failover: the old master becomes a replica that rejects writes, and the host name
resolves to the new master. Timeouts are not retried, because retrying would make an unavailable store appear merely
slow.
"""


class NamedPool(ConnectionPool):
    """A pool of asynchronous connections that `CLIENT LIST` shows under `name`.

    The pool does not use the `redis_connect_func` option, which emits a `DeprecationWarning` on Python 3.14.
    """

    def __init__(self, *, name: str, round_trip: RoundTrip, **options: Any) -> None:
        super().__init__(**options)  # pyright: ignore[reportUnknownMemberType]
        self._name = name
        self._round_trip = round_trip
        self._idle: list[Any] = []
        self._attempts = anyio.CapacityLimiter(math.inf)
        self._timed_out_at = -math.inf

    async def execute(self, client: Any, command: Sequence[Any]) -> Any:
        """Send a command, and return the reply as `client` parses it.

        This replaces `execute_command`, whose connection checks and metrics cost more than a local request. The
        connections stay checked out of the pool, so only `disconnect` affects them.
        """
        connection = self._idle.pop() if self._idle else self.get_available_connection()

        async def exchange() -> Any:
            await connection.send_command(*command)
            return await client.parse_response(connection, command[0])

        def disconnect(*_: object) -> Any:
            return connection.disconnect()

        try:
            if connection.is_connected:
                try:
                    return await exchange()
                except RETRY_AFTER as error:
                    await connection.disconnect()
                    if not isinstance(error, RedisConnectionError):  # The server has become a replica.
                        await self.disconnect(inuse_connections=False)
            await connection.connect()
            return await connection.retry.call_with_retry(exchange, disconnect)
        finally:
            self._idle.insert(len(self._idle) if connection.is_connected else 0, connection)

    async def disconnect(self, inuse_connections: bool = True) -> None:
        """Close the idle connections, and optionally also those that are in use."""
        for each in tuple(self._idle):
            await each.disconnect(nowait=True)
        await super().disconnect(inuse_connections)

    def make_connection(self) -> Any:
        connection: Any = super().make_connection()
        _prepare_login(connection)
        if HIREDIS_AVAILABLE:  # redis-py uses the faster serializer only for synchronous connections.
            connection.pack_command = HiredisRespSerializer().pack  # pyright: ignore[reportUnknownMemberType]
        setattr(connection, CONNECT, partial(self._connect, connection, getattr(connection, CONNECT)))
        connection.register_connect_callback(self._set_name)
        connection.transfers = _Transfers(connection, self._round_trip)
        return connection

    async def _connect(self, connection: Any, connect: Callable[..., Awaitable[None]], *args: Any, **more: Any) -> None:
        """Open a connection, limiting the number of concurrent attempts after a timeout.

        A request that times out closes its connection. If all connections reopened at once, their handshakes could
        overload a slow link or a busy server, and time out too. The limit therefore drops to one after an attempt times
        out, and grows by one with each successful attempt, as in TCP slow start.
        """
        if connection.is_connected:
            return await connect(*args, **more)
        queued_at = loop_time()
        attempt = object()
        await self._attempts.acquire_on_behalf_of(attempt)
        started = loop_time()
        try:
            if self._timed_out_at > queued_at:
                raise redis.TimeoutError("an earlier connection attempt timed out")
            await connect(*args, **more)
        except BaseException:
            if loop_time() - started >= SILENCE_S:
                self._timed_out_at = loop_time()
                self._attempts.total_tokens = 1
            raise
        else:
            self._attempts.total_tokens += 1
        finally:
            self._attempts.release_on_behalf_of(attempt)

    async def _set_name(self, connection: Any) -> None:
        sent_at = loop_time()
        await connection.send_command("CLIENT", "SETNAME", self._name)
        with suppress(ResponseError):
            await connection.read_response()
        # On a slow link, the first request may time out. This measurement extends the timeout of the next one.
        self._round_trip.record(sent_at, loop_time())


class _Transfers:
    """An observer that extends the timeouts of a connection's request while its data is in transit.

    redis-py has no hook for a partial reply, so this class wraps the connection's stream reader.
    """

    def __init__(self, connection: Any, round_trip: RoundTrip) -> None:
        self._connection = connection
        self._round_trip = round_trip
        self._timeout: RequestTimeout | None = None
        self._parts = 0
        self._send = connection.send_packed_command
        connection.send_packed_command = self._send_request
        connection.register_connect_callback(self._watch_replies)

    async def _send_request(self, command: Iterable[bytes], check_health: bool = True) -> None:
        writer: asyncio.StreamWriter | None = self._connection._writer
        if writer is not None and writer.is_closing():
            # On Python 3.12 and 3.13, `writelines` would raise `AttributeError`, which redis-py does not retry.
            await self._connection.disconnect(nowait=True)
            raise RedisConnectionError("the connection was closed")
        parts = list(command)
        self._timeout = current_timeout()
        self._parts = 0
        if self._timeout and (delay_s := upload_s(sum(map(len, parts)), self._round_trip.seconds)):
            self._timeout.restart(delay_s)
        await self._send(parts, check_health)

    def _watch_replies(self, connection: Any) -> None:
        reader: asyncio.StreamReader = connection._reader
        feed = reader.feed_data

        def feed_data(data: Any) -> None:
            # Treat a short first part as a complete reply, which must not extend a timeout that spans several requests.
            if self._timeout and (self._parts or len(data) >= SEGMENT_BYTES):
                self._timeout.restart()
            self._parts += 1
            feed(data)

        reader.feed_data = feed_data


def blocking_login(name: str) -> Callable[[Any], None]:
    """Return the `redis_connect_func` for a blocking connection. `CLIENT LIST` shows `name`."""

    def log_in(connection: Any) -> None:
        _prepare_login(connection)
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


def _prepare_login(connection: Any) -> None:
    connection.driver_info = None  # redis-py 7 replaces `None` with its default.
    # A server without a password rejects `AUTH password`, but accepts `AUTH default password`.
    if connection.password and not connection.username:
        connection.username = "default"
