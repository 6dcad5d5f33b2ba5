"""The bus on a link with a low bandwidth or a long round trip."""

from __future__ import annotations

import os

import anyio
import pytest

from fogactors.bus import Message
from fogactors.bus.amqp.connector import FIRST_CONFIRM_S
from fogactors.wire.topology import Exchange, Topology
from tests.bus.amqp.support import failing, far
from tests.bus.support import DEADLINE_S, Inbox, Names
from tests.services import RabbitMQ
from tests.support.polling import eventually

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]

MEGABYTE = os.urandom(1_000_000)


async def test_progressing_upload_and_messages_after_it_do_not_time_out(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        it.proxy.cut()  # After a reconnect, the first confirm has an additional timeout.
        await it.bus.wait_lost()
        await it.bus.open()
        it.proxy.link.mbit_s = 8 / (FIRST_CONFIRM_S + 0.5)

        async def publish(body: bytes) -> None:
            await it.bus.publish(n("x"), "k", Message(body), timeout=4)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(publish, MEGABYTE)
            tasks.start_soon(publish, b"next")
        it.proxy.link.mbit_s = 1000
        await it.bus.consume(n("q"), inbox := Inbox(), prefetch=2)
        await eventually(lambda: [each.body for each in inbox.deliveries] == [MEGABYTE, b"next"])


@pytest.mark.parametrize("fault", ["stall", "half_open"])
async def test_upload_times_out_when_link_goes_silent(rabbit: RabbitMQ, n: Names, fault: str):
    async with far(rabbit, n) as it:
        it.proxy.link.mbit_s = 1
        with anyio.fail_after(DEADLINE_S):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(failing, it.bus.publish(n("x"), "k", Message(MEGABYTE), timeout=1))
                await eventually(lambda: it.proxy.link.up.bytes > 50_000)
                getattr(it.proxy, fault)()
        it.proxy.cut()


async def test_progress_does_not_extend_timeout_beyond_expiration(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        it.proxy.link.mbit_s = 1
        await failing(it.bus.publish(n("x"), "k", Message(MEGABYTE, expiration=0.5), timeout=0.5))
        it.proxy.cut()


@pytest.mark.parametrize("operation", ["declare", "check"])
async def test_topology_is_sent_without_waiting_for_replies(rabbit: RabbitMQ, n: Names, operation: str):
    topology = Topology(exchanges=tuple(Exchange(n(f"{number:0>50}"), "direct") for number in range(20)))
    async with far(rabbit, n) as it, anyio.create_task_group() as tasks:
        it.proxy.half_open()
        before = it.proxy.link.up.bytes
        tasks.start_soon(failing, getattr(it.bus, operation)(topology))
        await eventually(lambda: it.proxy.link.up.bytes - before > 20 * 50)
        it.proxy.cut()


async def test_login_measures_round_trip(rabbit: RabbitMQ):
    async with far(rabbit) as it:
        it.proxy.link.round_trip_s = 0.05
        await it.bus.open()
        assert it.bus.round_trip_s > 0.04
