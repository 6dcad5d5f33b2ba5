"""A TCP proxy that can fail, between a client and a real broker or store.

async with TcpProxy.to("127.0.0.1", 5672) as proxy:
    bus = AmqpBus(f"amqp://guest:guest@127.0.0.1:{proxy.port}/")
    ...
    proxy.cut()  # every connection is reset
    proxy.stall()  # nothing passes, and nothing is closed, until `proxy.resume()`
    proxy.half_open()  # the client's data arrives, the server's is lost
    proxy.link.round_trip_s = 0.2
    proxy.target = ("127.0.0.1", 5673)  # a failover: new connections go there, the others remain

Proxies with the same `Link` share its bandwidth and its byte meter:

link = Link(round_trip_s=0.1, mbit_s=10)
async with TcpProxy.to_url(amqp_url, link) as broker, TcpProxy.to_url(redis_url, link) as store:
    ...  # connect to `broker.url` and `store.url`
    print(link.up.bytes, link.down.bytes, link.wire_bytes)

It cannot simulate a host that vanishes, because the kernel still acknowledges packets for the proxy.
"""

from __future__ import annotations

import math
import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit

import anyio
from anyio.abc import ObjectReceiveStream, SocketAttribute, SocketStream

LINGER_RESET: Final = b"\x01\x00\x00\x00\x00\x00\x00\x00"
"""struct linger {on, 0 s}: closing the socket sends a reset."""
SEGMENT_BYTES: Final = 1448
HEADER_BYTES: Final = 52
"""The size of the IPv4 and TCP headers of a segment, with TCP timestamps."""
BURST_S: Final = 0.02
"""The amount of unused link time that a sender can make up for, so that late timers do not reduce the bandwidth."""


@dataclass
class Direction:
    """One direction of a link. `bytes` counts the payload, and `segments` estimates the TCP segments that carry it."""

    bytes: int = 0
    segments: int = 0
    busy_until: float = -math.inf


@dataclass
class Link:
    """A simulated network link. The round trip and the bandwidth can be changed at any time.

    Attributes:
        round_trip_s: The round-trip time. A new connection also takes this long, like a TCP handshake.
        mbit_s: The payload bandwidth of each direction in Mbit/s, which all connections share.
        up: The traffic from clients to servers.
        down: The traffic from servers to clients.
    """

    round_trip_s: float = 0.0
    mbit_s: float = math.inf
    up: Direction = field(default_factory=Direction)
    down: Direction = field(default_factory=Direction)

    @property
    def wire_bytes(self) -> int:
        """The total traffic, with TCP/IP headers and one acknowledgment per segment, but without keepalive probes."""
        return sum(each.bytes + 2 * HEADER_BYTES * each.segments for each in (self.up, self.down))

    async def transmit(self, source: SocketStream, direction: Direction) -> bytes:
        """Read a chunk, and return it once the link has had the time to send it."""
        is_limited = self.mbit_s < math.inf
        chunk = await source.receive(8 * SEGMENT_BYTES if is_limited else 65_536)
        if is_limited:
            start = max(direction.busy_until, anyio.current_time() - BURST_S)
            direction.busy_until = start + 8 * len(chunk) / (self.mbit_s * 1e6)
            await anyio.sleep_until(direction.busy_until)
        direction.bytes += len(chunk)
        direction.segments += math.ceil(len(chunk) / SEGMENT_BYTES)
        return chunk


class TcpProxy:
    """A listening port on the loopback interface.

    `link` delays and counts the data, `refusing` resets new connections, and `accepted` counts all connections.
    """

    def __init__(self, host: str, port: int) -> None:
        self.port = 0
        self.url = ""
        self.link = Link()
        self.refusing = False
        self.accepted = 0
        self.target = (host, port)
        self._flows = _set_event()
        self._hears = _set_event()
        self._scopes: set[anyio.CancelScope] = set()

    @classmethod
    @asynccontextmanager
    async def to(cls, host: str, port: int) -> AsyncGenerator[TcpProxy]:
        proxy = cls(host, port)
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
        proxy.port = listener.extra(SocketAttribute.local_port)
        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, proxy._serve)
            try:
                yield proxy
            finally:
                tasks.cancel_scope.cancel()

    @classmethod
    @asynccontextmanager
    async def to_url(cls, url: str, link: Link | None = None) -> AsyncGenerator[TcpProxy]:
        """Yield a proxy for the server at `url`. The proxy's `url` attribute is the URL for clients."""
        server = urlsplit(url)
        async with cls.to(server.hostname or "", server.port or 0) as proxy:
            proxy.url = url.replace(f"{server.hostname}:{server.port}", f"127.0.0.1:{proxy.port}")
            proxy.link = link or proxy.link
            yield proxy

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._scopes)

    def cut(self) -> int:
        """Reset every connection and return how many there were. New connections are still accepted."""
        scopes, self._scopes = self._scopes, set()
        for scope in scopes:
            scope.cancel()
        return len(scopes)

    def stall(self) -> None:
        """Stop all data in both directions. Closed connections appear open, too."""
        if self._flows.is_set():
            self._flows = anyio.Event()

    def half_open(self) -> None:
        """Discard all data from the server, including connection closes. The client's data still arrives."""
        if self._hears.is_set():
            self._hears = anyio.Event()

    def resume(self) -> None:
        """End `stall` and `half_open`. Discarded data stays lost."""
        self._hears.set()
        self._flows.set()

    async def _serve(self, client: SocketStream) -> None:
        self.accepted += 1
        async with client:
            if self.refusing:
                _reset_on_close(client)
                return
            try:
                server = await anyio.connect_tcp(*self.target)
            except OSError:
                _reset_on_close(client)  # Behave like a port without a listener.
                return
            async with server:
                with anyio.CancelScope() as scope:
                    self._scopes.add(scope)
                    try:
                        await anyio.sleep(self.link.round_trip_s)
                        async with anyio.create_task_group() as ways:
                            ways.start_soon(self._copy, client, server, False)
                            await self._copy(server, client, True)
                            ways.cancel_scope.cancel()
                    finally:
                        self._scopes.discard(scope)
                if scope.cancel_called:
                    _reset_on_close(client)
                    _reset_on_close(server)

    async def _copy(self, source: SocketStream, target: SocketStream, from_server: bool) -> None:
        departures, arrivals = anyio.create_memory_object_stream[tuple[float, bytes]](math.inf)

        async def read() -> None:
            with departures, suppress(anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError, OSError):
                while True:
                    chunk = await self.link.transmit(source, self.link.down if from_server else self.link.up)
                    departures.send_nowait((anyio.current_time() + self.link.round_trip_s / 2, chunk))
                    await self._flows.wait()
                    async with sending:  # A target that stops reading must block the source.
                        pass

        sending = anyio.Lock(fast_acquire=True)
        with departures, arrivals:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(read)
                await self._deliver(arrivals, target, sending, from_server)
                tasks.cancel_scope.cancel()

    async def _deliver(
        self,
        arrivals: ObjectReceiveStream[tuple[float, bytes]],
        target: SocketStream,
        sending: anyio.Lock,
        from_server: bool,
    ) -> None:
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError, OSError):
            async for due, chunk in arrivals:
                if due > anyio.current_time():
                    await anyio.sleep_until(due)
                await self._flows.wait()
                if self._hears.is_set() or not from_server:
                    async with sending:
                        await target.send(chunk)
        # A stalled connection must not pass the end of the stream either.
        await self._flows.wait()
        if from_server:
            await self._hears.wait()
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError, OSError):
            await target.send_eof()


def _set_event() -> anyio.Event:
    event = anyio.Event()
    event.set()
    return event


def _reset_on_close(stream: SocketStream) -> None:
    sock = stream.extra(SocketAttribute.raw_socket, None)
    if sock is not None:
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
