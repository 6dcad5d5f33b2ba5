"""A pair of RabbitMQ connections that buses can share: one for publishing and one for everything else.

During a memory alarm, the broker stops reading from connections that publish, but consumers must still be able to ack.
Infrequent operations (declare, inspect, purge) also use the second connection, each on a separate channel. Using a
client library for these operations would require a third connection. That connection could not declare our exclusive
queues either, because an exclusive queue belongs to the connection that declares it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import anyio

from fogactors.bus.amqp.connection import BY_CLIENT, AmqpConnection, start_timeout
from fogactors.bus.amqp.login import connect, connect_any
from fogactors.bus.amqp.publisher import Publish
from fogactors.bus.amqp.upload import Upload
from fogactors.bus.hosts import parse_hosts
from fogactors.errors import BusUnavailable
from fogactors.util.clock import loop_time
from fogactors.util.entropy import new_rng

HEARTBEAT_S: Final = 30
"""The heartbeat interval in seconds.

With this value, the event loop can be blocked for 30 s without losing the connection. Heartbeats detect a frozen broker
within 90 s. The kernel detects an unreachable host within 7 s.
"""
EXCLUSIVE_HEARTBEAT_S: Final = 10
"""The heartbeat interval of a single active consumer, in seconds.

If the consumer's host fails, no other consumer receives the queue's messages until the broker closes the connection,
which takes up to three intervals.
"""
METERED_HEARTBEAT_S: Final = 60
METERED_KEEPALIVE_IDLE_S: Final = 65
METERED_KEEPALIVE_INTERVAL_S: Final = 10
"""The heartbeat and TCP keepalive times on a metered link, in seconds.

The idle time exceeds the heartbeat interval, so the kernel sends a probe only if a heartbeat is overdue.
"""
CLOSE_S: Final = 1.0
"""The timeout for the broker to confirm that a connection or a channel is closed, in seconds.

`BusLink` allows a total of 3 s for closing the bus.
"""
FIRST_CONFIRM_S: Final = 5.0
"""The timeout for the first publisher confirm on a new connection.

The timeout is long enough for a queue to elect a leader.
"""


class ConnectionPair:
    """Two connections to one host, one for publishing and one for consuming. If either is lost, both are closed.

    Attributes:
        users: One callback for each bus that uses the pair. It receives the reason if the pair is lost.
        is_lost: Whether the pair was closed by something other than `close`.
    """

    def __init__(self, publishing: AmqpConnection, consuming: AmqpConnection) -> None:
        self.publishing = publishing
        self.consuming = consuming
        self.upload = Upload(publishing)
        self.users: list[Callable[[str], None]] = []
        self.is_open = True
        self.is_lost = False
        publishing.on_closed = self._on_closed
        consuming.on_closed = self._on_closed

    async def close(self) -> None:
        """Close both connections within `CLOSE_S` seconds."""
        self.is_open = False
        connections = self.publishing, self.consuming
        for connection in connections:
            connection.start_closing(BY_CLIENT.text)
        try:
            await asyncio.wait([connection.closed for connection in connections], timeout=CLOSE_S)
        finally:
            for connection in connections:
                connection.abort(BY_CLIENT.text)

    def _on_closed(self, reason: str) -> None:
        if self.is_open:
            self.is_open = False
            self.is_lost = True
            for on_lost in self.users:
                on_lost(reason)
            self.publishing.abort(reason)
            self.consuming.abort(reason)


class Connector:
    """A provider of broker connections. All buses with the same connector share one `ConnectionPair`.

    Args:
        url: The broker URL, which may list several cluster hosts.
        name: The connection name that the broker shows.
        heartbeat_s: The heartbeat interval in seconds.
        is_metered: Whether to use the heartbeat and keepalive times for a metered link instead.
        is_single: Whether to use one connection for both purposes.

    Raises:
        ConfigError: The URL is invalid.
    """

    def __init__(
        self, url: str, name: str, heartbeat_s: int = HEARTBEAT_S, *, is_metered: bool = False, is_single: bool = False
    ) -> None:
        self.hosts = parse_hosts(url)
        self._name = name
        self._heartbeat_s = METERED_HEARTBEAT_S if is_metered else heartbeat_s
        self._is_metered = is_metered
        self._purposes = ("publish",) if is_single else ("publish", "consume")
        self._rng = new_rng()
        self._lock = anyio.Lock()
        self._pair: ConnectionPair | None = None
        self._last_host: int | None = None
        self._awaits_first_confirm = False
        self._dropped_unresponsive = False

    async def connect(self, timeout: float) -> ConnectionPair:
        """Return the open connection pair, or open a new one by trying the hosts in the order of `Hosts.order`.

        Raises:
            BusUnavailable: No host accepted the connection within `timeout` seconds.
            AccessRefused: Every host rejected the login. A single rejection is not conclusive, because a node that has
                just lost its data has no user accounts, while the other nodes still have them.
        """
        deadline = loop_time() + timeout
        with anyio.CancelScope(deadline=deadline) as waiting:
            await self._lock.acquire()  # Another bus may hold the lock while it connects.
        if waiting.cancelled_caught:
            raise BusUnavailable(f"cannot connect to any broker in {self.hosts} within {round(timeout, 2):g} s")
        try:
            if self._pair is None or not self._pair.is_open:
                self._pair = await self._replace(self._pair, deadline)
            return self._pair
        finally:
            self._lock.release()

    async def _replace(self, old: ConnectionPair | None, deadline: float) -> ConnectionPair:
        if old is not None and old.publishing.has_confirmed:
            self._dropped_unresponsive = False
        was_lost = old is not None and old.is_lost
        self._awaits_first_confirm = was_lost
        lost_host = self._last_host if was_lost else None
        order = self.hosts.order(self._last_host, self._rng, lost=lost_host)
        pair = await connect_any(self.hosts, order, deadline, self._open_host)
        if self._is_metered:
            for connection in (pair.publishing, pair.consuming):
                connection.set_keepalive(METERED_KEEPALIVE_IDLE_S, METERED_KEEPALIVE_INTERVAL_S)
        return pair

    async def _open_host(self, index: int, timeout: float) -> ConnectionPair:
        deadline = loop_time() + timeout
        opened: list[AmqpConnection] = []
        try:
            for purpose in self._purposes:
                name = f"{self._name} ({purpose})"
                left_s = max(0.0, deadline - loop_time())
                connection = await connect(self.hosts, index, name, heartbeat_s=self._heartbeat_s, timeout=left_s)
                opened.append(connection)
            reason = opened[0].close_reason
            if reason is not None:
                raise reason.error(opened[0].control.purpose)
        except BaseException:
            for connection in opened:
                connection.abort(BY_CLIENT.text)
            raise
        self._last_host = index
        return ConnectionPair(opened[0], opened[-1])

    def require_first_confirm(self, upload: Upload, first: Publish) -> None:
        """After a reconnect, abort the connection if no publisher confirm arrives within `FIRST_CONFIRM_S` seconds.

        When a channel first publishes to a queue, the broker blocks the channel until the queue's leader replies. If
        that leader has just failed, the stall lasts until the broker marks its node as down, which takes about 30 s.
        Reconnecting avoids this wait, because a newer channel finds the new leader. If the newer connection is also
        unresponsive, the problem has a different cause, so that connection is not aborted.

        The timeout restarts while the broker is reading the `first` message. Progress on later messages does not count,
        because the broker keeps reading from a connection whose channel is blocked.
        """
        connection = upload.connection

        def check_confirmed() -> None:
            if connection.has_confirmed or connection.is_blocked or connection.close_reason:
                return
            due = upload.progressed_at(first.checkpoint) + FIRST_CONFIRM_S
            if due > connection.loop.time():
                start_timeout(due, check_confirmed)
            else:
                self._dropped_unresponsive = True
                connection.abort(f"the broker did not confirm any message within {FIRST_CONFIRM_S:g} s")

        if self._awaits_first_confirm and not self._dropped_unresponsive:
            start_timeout(connection.loop.time() + FIRST_CONFIRM_S, check_confirmed)
        self._awaits_first_confirm = False
