"""The store that `fogactors up` serves: its login, its limits and lost connections."""

from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

import anyio
import pytest

from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.server import serve as serve_broker
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.protocol import HEADER, MAX_REQUEST_BYTES, StoreRequest, frame
from fogactors.embedded.store.server import MAX_UNREAD_BYTES, serve
from fogactors.errors import MessageTooLarge, StoreRejected, StoreUnavailable
from fogactors.store.connect import create_store

pytestmark = pytest.mark.asyncio

LOGIN = HEADER + frame(b"secret")
WRITE = frame(StoreRequest(1, [[b"SET", b"k", b"v"]]))


def serving(keyspace=None, port=0):
    return serve(MemoryBroker(), keyspace or Keyspace(), password="secret", port=port)


@asynccontextmanager
async def client(port, password="secret"):
    store = create_store(f"amqp://up:{password}@127.0.0.1:{port}", "test")
    try:
        yield store
    finally:
        await store.close()


async def test_wrong_password_is_rejected():
    async with serving() as (_, port), client(port, "wrong") as store:
        with pytest.raises(StoreRejected):
            await store.open()
        with closing(store.heartbeat_writer()) as writer, pytest.raises(StoreRejected):
            await anyio.to_thread.run_sync(writer.read_clock)


@pytest.mark.parametrize(
    "prefix",
    [
        pytest.param(HEADER, id="no login"),
        pytest.param(HEADER + frame(b"wrong") + LOGIN, id="second login attempt"),
        pytest.param(b"FOGSTOR9" + frame(b"secret"), id="other version"),
        pytest.param(LOGIN + frame(b"junk"), id="malformed request"),
        pytest.param(LOGIN + (MAX_REQUEST_BYTES + 1).to_bytes(4), id="oversized request"),
    ],
)
async def test_invalid_input_closes_the_connection(prefix):
    keyspace = Keyspace()
    async with serving(keyspace) as address, await anyio.connect_tcp(*address) as stream:
        await stream.send(prefix + WRITE)
        with anyio.fail_after(5), suppress(anyio.BrokenResourceError):
            async for _ in stream:
                pass
    assert keyspace.execute("GET", "k") is None


@pytest.mark.parametrize("command", [("EVAL", "return 1", 0), ("SCRIPT", "LOAD", "return 1"), ("EVALSHA", "0" * 40, 0)])
async def test_unknown_scripts_are_rejected(command):
    async with serving() as (_, port), client(port) as store:
        with pytest.raises(StoreRejected):
            await store.transport.command("test", *command)


@pytest.mark.parametrize("command", [(), ("XADD", "stream", "9" * 30, "field", "value")], ids=["empty", "overflow"])
async def test_malformed_commands_are_rejected(command):
    async with serving() as (_, port), client(port) as store:
        with pytest.raises(StoreRejected):
            await store.transport.command("test", *command)


async def test_oversized_request_fails_in_the_client():
    async with serving() as (_, port), client(port) as store:
        with pytest.raises(MessageTooLarge):
            await store.history.append(bytes(MAX_REQUEST_BYTES))


async def test_broker_without_a_store_is_reported():
    async with serve_broker(MemoryBroker(), password="secret") as (_, port), client(port) as store:
        with pytest.raises(StoreRejected, match="FOGACTORS_STORE__URL"):
            await store.open()


async def test_notifications_to_a_slow_subscriber_are_dropped():
    keyspace = Keyspace()
    async with serving(keyspace) as (_, port), client(port) as store, store.listen("c") as notifications:
        for _ in range(100):  # The client cannot read during this loop.
            keyspace.publish("c", "x" * (MAX_UNREAD_BYTES // 4))
        await store.read_clock()
        await store.close()
        assert 4 <= len([None async for _ in notifications]) < 50


async def test_client_reconnects_after_a_server_restart():
    async with AsyncExitStack() as server:
        _, port = await server.enter_async_context(serving())
        async with client(port) as store, store.listen("c") as notifications:
            await server.aclose()
            with anyio.fail_after(5), pytest.raises(StoreUnavailable):
                await anext(notifications)
            async with serving(port=port):
                assert await store.result("me-1") is None
