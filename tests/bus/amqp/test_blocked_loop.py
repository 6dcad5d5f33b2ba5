"""A confirm that arrives while the event loop is blocked counts, even if the publish timeout has passed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus
from fogactors.errors import BusUnavailable
from tests.bus.amqp.support import far, quiet
from tests.bus.support import Names, send, work
from tests.services import RabbitMQ
from tests.support.errors import raises

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.slow]

TIMEOUT_S = 0.2


async def publish_and_block(bus: AmqpBus, n: Names) -> None:
    publishing = asyncio.create_task(bus.publish(n("x"), "k", Message(b"1"), timeout=TIMEOUT_S))
    for _ in range(3):  # Let the message be written but not confirmed.
        await asyncio.sleep(0)
    time.sleep(1.5)  # noqa: ASYNC251 - the test blocks the loop on purpose
    await publishing


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Coroutine[Any, Any, None]], None]:
    """Run with both event loops, because one polls sockets first and the other runs timers first."""

    def run(main: Coroutine[Any, Any, None]) -> None:
        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(main)

    return run


def test_publish_does_not_time_out_if_confirm_arrives_while_loop_is_blocked(run, rabbit: RabbitMQ, n: Names):
    async def main() -> None:
        async with quiet():
            bus = AmqpBus(rabbit.amqp_url)
            await bus.open()
            await bus.declare(work(n))
            await send(bus, n, b"before")
            await publish_and_block(bus, n)
            assert (bus.stats.published, bus.stats.connections) == (2, 1)
            await bus.close()

    run(main())


def test_unconfirmed_publish_still_times_out_after_loop_was_blocked(run, rabbit: RabbitMQ, n: Names):
    async def main() -> None:
        async with far(rabbit, n) as it:
            await send(it.bus, n, b"before")
            it.proxy.half_open()
            with raises(BusUnavailable, 0.2, sent=True):
                await publish_and_block(it.bus, n)

    run(main())
