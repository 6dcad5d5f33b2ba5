"""Check the broker's version during the handshake. tests/runtime/test_compatibility.py uses a real RabbitMQ 3."""

from __future__ import annotations

from contextlib import suppress

import anyio
import pytest
from anyio.abc import SocketAttribute, SocketStream
from pamqp import commands, frame

from fogactors.bus.amqp import AmqpBus
from fogactors.errors import BrokerUnsupported
from tests.support.errors import raises


async def greet_as_rabbitmq_3(stream: SocketStream) -> None:
    start = commands.Connection.Start(server_properties={"product": "RabbitMQ", "version": "3.13.7"})
    with suppress(anyio.BrokenResourceError, anyio.EndOfStream):
        async with stream:
            await stream.receive()
            await stream.send(frame.marshal(start, 0))
            await stream.receive()


@pytest.mark.asyncio
@pytest.mark.parametrize("hosts", [1, 2])
async def test_old_broker_is_rejected_before_login(hosts):
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, greet_as_rabbitmq_3)
        address = f"127.0.0.1:{listener.extra(SocketAttribute.local_port)}"
        with raises(BrokerUnsupported, "3.13.7", "4.0"):
            await AmqpBus(f"amqp://{','.join([address] * hosts)}", name="test").open()
        tasks.cancel_scope.cancel()
