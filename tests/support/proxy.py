"""A TCP proxy that can fail, between a client and a real broker or store.

async with TcpProxy.to("127.0.0.1", 5672) as proxy:
    bus = AmqpBus(f"amqp://guest:guest@127.0.0.1:{proxy.port}/")
    ...
    proxy.cut()  # every connection is reset
    proxy.stall()  # nothing passes, and nothing is closed, until `proxy.resume()`
    proxy.half_open()  # the client's data arrives, the server's is lost
    proxy.delay_s = 0.2
    proxy.target = ("127.0.0.1", 5673)  # a failover: new connections go there, the others remain

It cannot simulate a host that vanishes, because the kernel still acknowledges packets for the proxy.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Final

import anyio
from anyio.abc import SocketAttribute, SocketStream

LINGER_RESET: Final = b"\x01\x00\x00\x00\x00\x00\x00\x00"
"""struct linger {on, 0 s}: closing the socket sends a reset."""


class TcpProxy:
    """A listening port on the loopback interface.

    `delay_s` delays each chunk, `refusing` resets new connections, and `accepted` counts all connections.
    """

    def __init__(self, host: str, port: int) -> None:
        self.port = 0
        self.delay_s = 0.0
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
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError, OSError):
            async for chunk in source:
                if self.delay_s:
                    await anyio.sleep(self.delay_s)
                await self._flows.wait()
                if self._hears.is_set() or not from_server:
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
