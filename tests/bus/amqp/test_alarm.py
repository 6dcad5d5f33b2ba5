"""A connection to a broker that has stopped reading because of an alarm."""

import asyncio
import socket

import anyio
import pytest
from pamqp import commands, frame

from fogactors.bus.amqp.connection import AmqpConnection


@pytest.mark.asyncio
@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this timeout")
async def test_tcp_user_timeout_is_suspended_during_broker_alarm(monkeypatch):
    monkeypatch.setattr("fogactors.bus.amqp.connection.TCP_USER_TIMEOUT_MS", 100)
    with socket.create_server(("127.0.0.1", 0)) as broker:
        loop = asyncio.get_running_loop()
        transport, connection = await loop.create_connection(lambda: AmqpConnection("broker"), *broker.getsockname())
        try:
            connection.data_received(frame.marshal(commands.Connection.Blocked("low on memory"), 0))
            connection.write(bytes(2**20))
            await anyio.sleep(1)
            assert connection.close_reason is None

            connection.data_received(frame.marshal(commands.Connection.Unblocked(), 0))
            assert transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 100
        finally:
            connection.abort("the test is over")
            await connection.closed
