"""Tests for the TCP proxy's fault injection, using plain sockets."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest
from anyio.abc import SocketAttribute, SocketStream

from tests.support.polling import eventually
from tests.support.proxy import Link, TcpProxy

pytestmark = pytest.mark.asyncio

DEADLINE_S = 5.0
SILENCE_S = 0.15
"""How long to wait, in seconds, before assuming that nothing will arrive."""


class Echo:
    """An echo server; `bye` makes it close every connection."""

    def __init__(self) -> None:
        self.port = 0
        self.heard = b""
        self.ended = 0
        self.bye = anyio.Event()

    async def serve(self, stream: SocketStream) -> None:
        async with stream, anyio.create_task_group() as tasks:
            tasks.start_soon(self._until_bye, tasks.cancel_scope)
            try:
                async for chunk in stream:
                    self.heard += chunk
                    await stream.send(chunk)
            except anyio.BrokenResourceError, anyio.ClosedResourceError:
                pass
            self.ended += 1
            tasks.cancel_scope.cancel()

    async def _until_bye(self, scope: anyio.CancelScope) -> None:
        await self.bye.wait()
        scope.cancel()


@asynccontextmanager
async def world() -> AsyncIterator[tuple[Echo, TcpProxy]]:
    echo = Echo()
    listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
    echo.port = listener.extra(SocketAttribute.local_port)
    with anyio.fail_after(DEADLINE_S):
        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, echo.serve)
            async with TcpProxy.to("127.0.0.1", echo.port) as proxy:
                yield echo, proxy
            tasks.cancel_scope.cancel()


async def dial(proxy: TcpProxy) -> SocketStream:
    return await anyio.connect_tcp("127.0.0.1", proxy.port)


async def ask(stream: SocketStream, word: bytes) -> bytes:
    await stream.send(word)
    return await stream.receive()


async def hears_nothing(stream: SocketStream) -> bool:
    with anyio.move_on_after(SILENCE_S):
        await stream.receive()
        return False
    return True


async def test_proxy_forwards_data_and_eof_in_both_directions():
    async with world() as (echo, proxy), await dial(proxy) as client:
        assert await ask(client, b"one") == b"one"
        body = b"x" * 1_000_000
        got = bytearray()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(client.send, body)
            while len(got) < len(body):
                got += await client.receive()
        assert bytes(got) == body
        assert (proxy.accepted, proxy.connections) == (1, 1)
        await client.send_eof()
        with pytest.raises(anyio.EndOfStream):
            await client.receive()
        await eventually(lambda: echo.ended == 1 and proxy.connections == 0)


async def test_server_close_closes_client_connection():
    async with world() as (echo, proxy), await dial(proxy) as client:
        assert await ask(client, b"one") == b"one"
        echo.bye.set()
        with pytest.raises(anyio.EndOfStream):
            await client.receive()


async def test_cut_resets_every_connection():
    async with world() as (echo, proxy), await dial(proxy) as one, await dial(proxy) as two:
        assert await ask(one, b"1") == b"1"
        assert await ask(two, b"2") == b"2"
        assert proxy.cut() == 2
        for client in (one, two):
            with pytest.raises(anyio.BrokenResourceError) as caught:
                await client.receive()
            assert isinstance(caught.value.__cause__, ConnectionResetError)
        await eventually(lambda: echo.ended == 2)
        assert (proxy.cut(), proxy.connections) == (0, 0)
        async with await dial(proxy) as three:
            assert await ask(three, b"3") == b"3"
        assert proxy.accepted == 3


async def test_stall_delays_data_and_hides_eof():
    async with world() as (echo, proxy), await dial(proxy) as client:
        assert await ask(client, b"one") == b"one"
        proxy.stall()
        await client.send(b"two")
        assert await hears_nothing(client)
        assert echo.heard == b"one"
        async with await dial(proxy) as late:
            await late.send(b"late")
            assert await hears_nothing(late)
        proxy.resume()
        assert await client.receive() == b"two"
        proxy.stall()
        echo.bye.set()
        assert await hears_nothing(client)
        proxy.resume()
        with pytest.raises(anyio.EndOfStream):
            await client.receive()


async def test_stalled_connection_can_be_cut():
    async with world() as (_, proxy), await dial(proxy) as client:
        assert await ask(client, b"one") == b"one"
        proxy.stall()
        await client.send(b"two")
        assert proxy.cut() == 1
        with pytest.raises(anyio.BrokenResourceError):
            await client.receive()


async def test_half_open_connection_discards_server_data_and_eof():
    async with world() as (echo, proxy), await dial(proxy) as client:
        assert await ask(client, b"one") == b"one"
        proxy.half_open()
        await client.send(b"two")
        await eventually(lambda: echo.heard == b"onetwo")
        echo.bye.set()
        assert await hears_nothing(client)
        proxy.resume()
        with pytest.raises(anyio.EndOfStream):
            await client.receive()


async def test_data_discarded_on_half_open_connection_is_never_delivered():
    async with world() as (echo, proxy), await dial(proxy) as client:
        proxy.half_open()
        await client.send(b"lost")
        await eventually(lambda: echo.heard == b"lost")
        assert await hears_nothing(client)
        proxy.resume()
        assert await ask(client, b"found") == b"found"


async def test_configured_delay_applies_in_both_directions():
    async with world() as (_, proxy), await dial(proxy) as client:
        proxy.link.round_trip_s = 0.2
        began = anyio.current_time()
        assert await ask(client, b"one") == b"one"
        assert anyio.current_time() - began >= 0.2


async def test_proxies_share_bandwidth_and_meter_of_their_link():
    link = Link(mbit_s=0.08)  # 1,000 bytes take 0.1 s.

    async def echo_once(port: int) -> None:
        async with TcpProxy.to_url(f"echo://127.0.0.1:{port}", link) as proxy, await dial(proxy) as client:
            await ask(client, bytes(1000))

    began = anyio.current_time()
    async with world() as (echo, _), anyio.create_task_group() as tasks:
        for _ in range(4):
            tasks.start_soon(echo_once, echo.port)
    assert anyio.current_time() - began >= 0.4
    assert (link.up.bytes, link.down.bytes, link.wire_bytes) == (4000, 4000, 8832)


@pytest.mark.parametrize("how", ["refusing", "nobody listens"])
async def test_refused_connection_is_reset_immediately(how):
    async with world() as (echo, proxy):
        if how == "refusing":
            proxy.refusing = True
        else:
            proxy.target = ("127.0.0.1", 1)
        async with await dial(proxy) as client:
            with pytest.raises((anyio.BrokenResourceError, anyio.EndOfStream)):
                await client.receive()
        assert (proxy.accepted, proxy.connections, echo.heard) == (1, 0, b"")
