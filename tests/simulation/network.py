"""Simulated TCP connections between the nodes and the two servers."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import socket
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

from tests.simulation.world import Process, World

SPLIT_SHARE = 0.02
"""The fraction of writes that arrive in two parts."""
SYN_RETRY_S = 1.0
SERVICE_S = 5e-5
"""The time in seconds that a healthy server takes to process the data of one socket write."""


@dataclass(eq=False)
class Link:
    """The route from one node to one server.

    Attributes:
        refused_until: The time until which new connections are refused.
        requests_held_until, replies_held_until: The times until which new data is delayed in each direction.
        sockets: The node's ends of the open connections.
    """

    node: str
    server: str
    refused_until: float = 0.0
    requests_held_until: float = 0.0
    replies_held_until: float = 0.0
    sockets: list[Socket] = field(default_factory=list)

    def cut(self) -> None:
        """Reset all connections."""
        for each in list(self.sockets):
            each.reset()


class ServiceQueue:
    """A server process's queue of requests, which are served one at a time, even if their senders have disconnected.

    Attributes:
        slowdowns: The service time of each current slowdown. The longest one applies.
    """

    def __init__(self, process: Process) -> None:
        self.slowdowns: list[float] = []
        self._process = process
        self._requests: deque[tuple[Callable[[], None], Context]] = deque()

    def add(self, serve: Callable[[], None], context: Context) -> None:
        self._requests.append((serve, context))
        if len(self._requests) == 1:
            self._start_next()

    def _start_next(self) -> None:
        _, context = self._requests[0]
        self._process.call_later(max(self.slowdowns, default=SERVICE_S), self._finish, context=context)

    def _finish(self) -> None:
        serve, _ = self._requests.popleft()
        if self._requests:
            self._start_next()
        serve()


class Network:
    """The links of one run.

    Attributes:
        trace: A hash of every write and its time. Two runs are identical if their traces are equal.
        on_request: Called with the socket and the size of the data after each write to a server.
    """

    def __init__(self, world: World, latency_s: float) -> None:
        self.world, self.rng = world, world.rng("network")
        self.trace = hashlib.sha256()
        self.on_request: Callable[[Socket, int], None] = lambda *_: None
        self.servers: dict[str, tuple[Process, Callable[[], asyncio.Protocol]]] = {}
        self.service_queue = cache(ServiceQueue)
        self._latency_s = latency_s
        self._links: dict[tuple[str, str], Link] = {}

    def link(self, node: str, server: str) -> Link:
        return self._links.setdefault((node, server), Link(node, server))

    def attach(self, process: Process) -> None:
        """Route the new connections of a process through this network."""
        process.create_connection = partial(self._connect, process)
        process.getaddrinfo = _resolve

    def latency_s(self) -> float:
        return self._latency_s * (0.5 + self.rng.expovariate(2))

    async def _connect(
        self, process: Process, factory: Callable[[], asyncio.Protocol], host: str, port: int, ssl: None = None
    ) -> tuple[Socket, asyncio.Protocol]:
        link = self.link(process.node, host)
        await asyncio.sleep(2 * self.latency_s())
        while process.time() < max(link.requests_held_until, link.replies_held_until):  # noqa: ASYNC110
            await asyncio.sleep(SYN_RETRY_S)
        if process.time() < link.refused_until or not process.is_alive:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        server, accept = self.servers[host]
        near, far = Socket(self, link, process, copy_context()), Socket(self, link, server, Context())
        near.peer, far.peer = far, near
        link.sockets.append(near)
        process.on_exit.append(near.close)
        server.schedule(process.time(), far.open, accept, context=far.context)
        near.open(factory)
        return near, near.protocol


async def _resolve(host: str, port: int, **_: int) -> list[tuple[Any, ...]]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]


class Socket(asyncio.Transport):
    """One end of a connection. Its data arrives in order, after a random latency.

    Attributes:
        timeout_s: The value of `TCP_USER_TIMEOUT`, after which the kernel drops a silent connection. 0 if unset.
    """

    peer: Socket
    protocol: asyncio.Protocol

    def __init__(self, network: Network, link: Link, process: Process, context: Context) -> None:
        super().__init__({"socket": self})
        self.link, self.process, self.context = link, process, context
        self.timeout_s = 0.0
        self._network = network
        self._is_client = process.node == link.node
        self._is_closed = False
        self._last_arrival = 0.0

    def open(self, factory: Callable[[], asyncio.Protocol]) -> None:
        self.protocol = factory()
        self.protocol.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closed:
            return
        network, data = self._network, bytes(data)
        network.trace.update(b"%r %d %b" % (network.world.elapsed_s, self.process.pid, data))
        if len(data) > 1 and network.rng.random() < SPLIT_SHARE:
            middle = network.rng.randrange(1, len(data))
            self._send(self.peer._receive, data[:middle])
            self._send(self.peer._receive, data[middle:])
        else:
            self._send(self.peer._receive, data)
        if self._is_client:
            network.on_request(self, len(data))

    def close(self, error: OSError | None = None) -> None:
        """Close this end. The peer still receives the data that was sent earlier."""
        if not self._is_closed:
            self.lose(error)
            self._send(self.peer.lose)

    def abort(self) -> None:
        self.close()

    def reset(self) -> None:
        """Close both ends, and discard the data that is in transit."""
        for end in (self, self.peer):
            end.lose(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))

    def lose(self, error: OSError | None = None) -> None:
        """Close this end without notifying the peer."""
        if not self._is_closed:
            self._is_closed = True
            if self._is_client:
                self.link.sockets.remove(self)
            # The new connection of a frozen server is not open yet, so its protocol is looked up later.
            lost = lambda: self.protocol.connection_lost(error)  # noqa: E731
            self.process.schedule(self.process.time() + 1e-7, lost, context=self.context)

    def is_closing(self) -> bool:
        return self._is_closed

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits, because the network has unlimited bandwidth."""

    def setsockopt(self, level: int, option: int, value: int) -> None:
        if (level, option) == (socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", None)):
            self.timeout_s = value / 1000

    def _send(self, callback: Callable[..., None], *args: Any) -> None:
        held_until = self.link.requests_held_until if self._is_client else self.link.replies_held_until
        # Timers with equal times run in an arbitrary order, so arrival times must increase strictly.
        self._last_arrival = max(self._last_arrival + 1e-7, self.process.time() + self._network.latency_s(), held_until)
        peer = self.peer
        arrive = partial(callback, *args)
        if self._is_client:
            arrive = partial(self._network.service_queue(peer.process).add, arrive, peer.context)
        peer.process.schedule(self._last_arrival, arrive, context=peer.context)

    def _receive(self, data: bytes) -> None:
        if not self._is_closed:
            self.protocol.data_received(data)
