"""Tests of peer probes against a fake port mapper that implements the real protocol over TCP."""

from __future__ import annotations

import socket

import anyio
import pytest

from fogactors.roles.cluster.peers import probe_peer, probe_peers

pytestmark = pytest.mark.asyncio


async def mapper(listener: anyio.abc.SocketListener, answer: bytes | None) -> None:
    """Respond to each request with `answer`, or never respond if it is `None`."""

    async def serve(stream: anyio.abc.SocketStream) -> None:
        async with stream:
            assert await stream.receive() == b"\x00\x01n"
            if answer is None:
                await anyio.sleep_forever()
            await stream.send(answer)

    await listener.serve(serve)


@pytest.mark.parametrize(
    ("answer", "found"),
    [
        (b"\x00\x00\x11\x11name rabbit at port 25672\nname other at port 1\n", "up"),
        (b"\x00\x00\x11\x11name rabbit2 at port 25672\n", "down"),
        (b"\x00\x00\x11\x11", "down"),
        (None, "silent"),
    ],
)
async def test_port_mapper_response_determines_peer_state(answer, found):
    listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
    port = listener.extra(anyio.abc.SocketAttribute.local_port)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(mapper, listener.listeners[0], answer)
        assert await probe_peer("rabbit@127.0.0.1", port, timeout=0.5 if answer is None else 10) == found
        tasks.cancel_scope.cancel()
    await listener.aclose()


async def test_host_without_port_mapper_is_down():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]

    assert await probe_peer("rabbit@127.0.0.1", port) == "down"


async def test_unknown_host_is_unresolved():
    assert await probe_peer("rabbit@no-such-host.invalid", 4369) == "unresolved"


async def test_all_peers_are_probed():
    found = await probe_peers(("a@127.0.0.1", "b@no-such-host.invalid"), 1)

    assert found == {"a@127.0.0.1": "down", "b@no-such-host.invalid": "unresolved"}
