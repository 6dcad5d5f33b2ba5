"""What a program logs about its connection: little, and enough."""

from __future__ import annotations

import logging

import anyio
import pytest

from fogactors import EventBus
from fogactors.bus.amqp import AmqpBus
from fogactors.core import ActorExited, ActorStarted, Exit, RestartFailed
from fogactors.errors import BusUnavailable
from fogactors.messaging import embedded_broker
from fogactors.messaging.session import ConnectionLog

from .support import Got, eventually, word


class Link:
    """Reports a connection that comes and goes, at times of the test's own."""

    def __init__(self) -> None:
        self.log = ConnectionLog("shop", "shop/link", lambda: False)

    def lost(self, at: float) -> None:
        self.log.hear(ActorExited(path="shop/link", at=at, incarnation=1, exit=Exit("failed", BusUnavailable("reset"))))

    def refused(self, at: float) -> None:
        self.log.hear(RestartFailed(path="shop/link", at=at, incarnation=2, error=BusUnavailable("refused")))

    def back(self, at: float) -> None:
        self.log.hear(ActorStarted(path="shop/link", at=at, incarnation=3, duration_s=0.1))


def test_a_long_outage_is_logged_once_a_minute_and_at_its_end(caplog: pytest.LogCaptureFixture):
    link = Link()
    link.lost(at=0)
    for tenth in range(1, 1300):
        link.refused(at=tenth / 10)
    link.back(at=130)
    assert caplog.messages == [
        "reset; connecting again",
        "shop: no connection to the broker for 60 s: refused",
        "shop: no connection to the broker for 120 s: refused",
        "shop: connected to the broker again after 130.0 s",
    ]


def test_a_flapping_connection_is_logged_once_a_minute(caplog: pytest.LogCaptureFixture):
    link = Link()
    for second in range(0, 62, 2):
        link.lost(at=second)
        link.back(at=second + 1)
    assert caplog.messages == [
        "reset; connecting again",
        "shop: connected to the broker again after 1.0 s",
        "reset; connecting again (lost 30 times since the last message)",
        "shop: connected to the broker again after 1.0 s",
    ]


def test_an_actor_that_fails_while_there_is_a_connection_is_logged_with_its_traceback(caplog: pytest.LogCaptureFixture):
    log = ConnectionLog("shop", "shop/link", lambda: True)
    for error in (ValueError("a bug"), BusUnavailable("a queue that is gone")):
        log.hear(ActorExited(path="shop/reader", at=0, incarnation=1, exit=Exit("failed", error)))
    assert [each.exc_info is not None for each in caplog.records] == [True, False]


@pytest.mark.asyncio
async def test_subscriptions_that_end_with_the_connection_log_nothing(caplog: pytest.LogCaptureFixture):
    url, got = f"memory://{word()}", Got()
    async with EventBus(url, source="shop") as bus:
        for group in "abc":
            await bus.subscribe("#", got.hear, group=group)
        faults = embedded_broker(url).faults
        faults.down()
        await eventually(lambda: len(caplog.messages) > 0, "it says that the connection is lost")
        await anyio.sleep(0.3)  # some tries to connect
        faults.up()
        await eventually(lambda: "again after" in caplog.messages[-1], "it says that the connection is back")
        await bus.publish("a.b")
        await got.wait(3)
    assert len(caplog.messages) == 2


@pytest.mark.asyncio
async def test_the_client_library_does_not_log_an_unavailable_broker(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.INFO), pytest.raises(BusUnavailable):
        await AmqpBus("amqp://127.0.0.1:1/", name="shop").open(timeout=2)
    assert caplog.messages == []
