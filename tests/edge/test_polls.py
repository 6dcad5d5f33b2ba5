"""Test the polls with which a site fetches its results."""

from __future__ import annotations

import anyio
import pytest

from fogactors.edge.gateway import deliveries
from fogactors.edge.protocol import Mail, Poll
from tests.edge.network import Network
from tests.support.polling import TIMEOUT_S, eventually

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


async def test_poll_of_a_lost_connection_does_not_consume_a_result(tmp_path, monkeypatch):
    final_result = deliveries.final_result
    poll = deliveries.Deliveries.poll
    is_reading = anyio.Event()
    is_replaced = anyio.Event()

    async def read_during_reconnect(*arguments):
        is_reading.set()
        await is_replaced.wait()
        return await final_result(*arguments)

    async def signal_and_poll(self, request: Poll) -> Mail:
        if is_reading.is_set() and request.number == 0:
            is_replaced.set()
        return await poll(self, request)

    monkeypatch.setattr(deliveries, "final_result", read_during_reconnect)
    monkeypatch.setattr(deliveries.Deliveries, "poll", signal_and_poll)
    async with Network.open(tmp_path) as net, net.worker(), net.running_site() as site:
        handle = await net.echo.submit(1)
        site.inbox.await_results([handle.id])
        await eventually(is_reading.is_set)
        await net.disconnect()
        await net.connect()
        assert await handle.result(TIMEOUT_S) == 1
