"""A program logs connection problems without redundant messages."""

from __future__ import annotations

import logging

import anyio
import pytest

from fogactors import EventBus
from fogactors.bus.amqp import AmqpBus
from fogactors.errors import BusUnavailable
from fogactors.features.messaging import embedded_broker
from tests.support.polling import eventually

from .support import Got, word


@pytest.mark.asyncio
async def test_outage_is_logged_once_rather_than_once_per_subscription(caplog: pytest.LogCaptureFixture):
    caplog.set_level("INFO", "fogactors.connection")
    url, got = f"memory://{word()}", Got()
    async with EventBus(url, source="shop") as bus:
        for group in "abc":
            await bus.subscribe("#", got.hear, group=group)
        faults = embedded_broker(url).faults
        faults.down()
        await eventually(lambda: len(caplog.messages) > 0, "it says that the connection is lost")
        await anyio.sleep(0.3)  # Allow several connection attempts.
        faults.up()
        await eventually(lambda: caplog.records[-1].event == "ActorStarted", "it says that the connection is back")
        await bus.publish("a.b")
        await got.wait(3)
    assert [(each.name, each.levelname) for each in caplog.records] == [
        ("fogactors.connection", "WARNING"),
        ("fogactors.connection", "INFO"),
    ]


@pytest.mark.asyncio
async def test_client_library_does_not_log_unavailable_broker(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.INFO), pytest.raises(BusUnavailable):
        await AmqpBus("amqp://127.0.0.1:1/", name="shop").open(timeout=2)
    assert caplog.messages == []
