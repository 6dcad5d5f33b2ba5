"""The limits on unauthenticated connections, on both event loops."""

import asyncio
import socket
import ssl
import sys
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

import anyio
import pytest

from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.server import serve
from fogactors.roles.health import Health
from fogactors.roles.metrics.reports import Reports
from fogactors.runtime.observe.metrics import serve_metrics
from fogactors.runtime.observe.probe import ProbeServer
from fogactors.testing.kit import eventually
from fogactors.util import listener
from fogactors.util.timings import Timings

LIMIT = 4
NEVER_S = 3600


def on_both_loops(test):
    """Run a test on asyncio and on uvloop."""

    @pytest.mark.parametrize("use_uvloop", [False, True], ids=["asyncio", "uvloop"])
    def run(use_uvloop):
        async def bounded():
            with anyio.fail_after(30):
                await test()

        anyio.run(bounded, backend_options={"use_uvloop": use_uvloop})

    return run


class Echo(asyncio.Protocol):
    """An echo server. `!` logs in, and `*` requests more than the socket's buffers hold."""

    def __init__(self, opened, on_login):
        self.opened = opened
        self.on_login = on_login

    def connection_made(self, transport):
        self.transport = transport
        self.opened.add(self)

    def connection_lost(self, exc):
        self.opened.remove(self)

    def data_received(self, data):
        if b"!" in data:
            self.on_login()
        self.transport.write(bytes(16 << 20) if data == b"*" else data)


@asynccontextmanager
async def echoing(tls=None, timeout_s=NEVER_S, grace_s=0.2):
    """Yield a function that connects and sends bytes, and the server's open connections."""
    opened, timings = set(), Timings(login_timeout_s=timeout_s, login_grace_s=grace_s)

    def connect(data=b"", source="127.0.0.1"):
        client = clients.enter_context(socket.create_connection(sock.getsockname(), 30, (source, 0)))
        client.sendall(data)
        return client

    with listener.bind("127.0.0.1", 0) as sock, ExitStack() as clients:
        async with listener.Listener(
            partial(Echo, opened), max_bytes=8, ssl=tls, max_pending=LIMIT, timings=timings
        ).accepting(sock):
            yield connect, opened
    await eventually(lambda: not opened, "all connections close")


async def receive(client, size=1) -> bytes:
    """Return `size` bytes, or fewer if the server closes the connection."""
    client.setblocking(False)
    data = b""
    with suppress(ConnectionError):
        while len(data) < size and (more := await asyncio.get_running_loop().sock_recv(client, size - len(data))):
            data += more
    return data


@on_both_loops
async def test_connection_flood_evicts_only_clients_that_have_not_logged_in():
    async with echoing() as (connect, opened):
        user = connect(b"!")
        assert await receive(user) == b"!"
        for _ in range(3 * LIMIT):
            connect()
        assert await receive(connect(b"!")) == b"!"
        assert len(opened) <= LIMIT + 2
        user.send(b"a")
        assert await receive(user) == b"a"


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@on_both_loops
async def test_flood_does_not_evict_slow_client_from_another_host():
    async with echoing() as (connect, _):
        slow = connect(source="127.0.0.2")
        flood = [connect() for _ in range(2 * LIMIT)]
        assert await receive(flood[1]) == b""
        slow.send(b"!")
        assert await receive(slow) == b"!"


@on_both_loops
async def test_connections_beyond_the_pending_limit_wait_and_are_served():
    async with echoing(grace_s=NEVER_S) as (connect, _):
        for client in [connect(b"a") for _ in range(10 * LIMIT)]:
            assert await receive(client) == b"a"
            client.send(b"!")
            assert await receive(client) == b"!"


@on_both_loops
async def test_slow_event_loop_does_not_evict_clients_before_serving_them():
    async with echoing(grace_s=0) as (connect, _):  # As if the loop had been blocked for the whole grace period.
        for client in [connect(b"!") for _ in range(3 * LIMIT)]:
            assert await receive(client) == b"!"


@on_both_loops
async def test_input_beyond_the_size_limit_is_held_back_until_login():
    async with echoing() as (connect, opened):
        client = connect(b"12345678rest")
        await anyio.wait_readable(client)
        assert client.recv(99) == b"12345678"
        (protocol,) = opened
        assert not protocol.transport.is_reading()
        client.send(b"more")
        protocol.on_login()
        assert await receive(client, 8) == b"restmore"


@on_both_loops
async def test_client_activity_does_not_extend_login_deadline():
    async with echoing(timeout_s=0.1) as (connect, opened):
        never_reads, client = connect(b"*"), connect(b"a")
        await anyio.wait_readable(never_reads)
        with suppress(ConnectionError):
            while await receive(client):
                client.send(b"a")
        await eventually(lambda: not opened, "both connections close")


@on_both_loops
async def test_unfinished_tls_handshakes_count_toward_pending_connection_limit():
    async with echoing(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)) as (connect, _):
        flood = [connect(b"\x16") for _ in range(LIMIT + 1)]
        assert await receive(flood[0]) == b""


@asynccontextmanager
async def running(name):
    if name == "broker":
        async with MemoryBroker().running() as broker, serve(broker, password="secret") as address:
            yield address
        return
    create = (
        partial(ProbeServer, health=Health()) if name == "probe" else partial(serve_metrics, reports=Reports((), ()))
    )
    server = create("127.0.0.1", 0)
    try:
        yield server.address
    finally:
        server.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["broker", "probe", "metrics"])
async def test_server_evicts_oldest_idle_connection_to_serve_new_client(name):
    async with running(name) as address:
        with ExitStack() as stack, anyio.fail_after(30):
            oldest, *_, newest = (
                stack.enter_context(socket.create_connection(address)) for _ in range(listener.MAX_PENDING + 1)
            )
            assert await receive(oldest) == b""
            newest.send(b"GET /livez HTTP/1.0\r\n\r\n")
            assert await receive(newest, 12) == (b"AMQP\0\0\x09\x01" if name == "broker" else b"HTTP/1.0 200")


@pytest.mark.asyncio
async def test_oversized_http_request_is_dropped():
    async with running("probe") as address:
        with socket.create_connection(address) as client, anyio.fail_after(30):
            client.sendall(b"GET /livez HTTP/1.0\r\nCookie: %b\r\n\r\n" % (b"a" * 20_000))
            assert await receive(client) == b""
