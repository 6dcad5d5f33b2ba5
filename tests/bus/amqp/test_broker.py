"""Broker failures: alarms, consumer timeouts and kill -9. These tests are slow because they wait for RabbitMQ."""

from __future__ import annotations

from functools import partial

import anyio
import pytest

from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus
from fogactors.bus.link import BusBlocked, BusUnblocked, link_spec
from fogactors.core import ActorSystem, Backoff
from fogactors.errors import BusUnavailable
from tests.bus.amqp.support import each_fails, failing, far, quiet
from tests.bus.support import DEADLINE_S, Inbox, Names, bodies, send, work
from tests.services import RabbitMQ
from tests.support.errors import Mentions
from tests.support.polling import eventually

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]


async def use_during_alarm(bus: AmqpBus, n: Names) -> None:
    """Check that a bus can open on a shared connection that is blocked, and that only publishing fails."""
    await bus.open()
    await bus.consume(await bus.open_exclusive("", ()), Inbox(), prefetch=1)
    [(text, _)] = await each_fails(bus, n, 1, timeout=0.1)
    assert text == Mentions("alarm")
    await bus.close()


async def test_memory_alarm_blocks_only_publishing(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        inbox, events = Inbox(), []
        system = ActorSystem()
        system.events.subscribe(
            lambda event: events.append(event) if isinstance(event, BusBlocked | BusUnblocked) else None
        )
        await send(it.bus, n, *(b"before",) * 5)
        await it.bus.consume(n("q"), inbox, prefetch=1)
        async with system:
            await system.start(link_spec(it.bus, Backoff()))
            await rabbit.ctl("set_vm_memory_high_watermark", "absolute", "1MB")
            try:
                assert not it.bus.is_blocked  # The broker reports the alarm only after a publish.
                outcomes = await each_fails(it.bus, n, 3, timeout=1)
                assert it.bus.is_blocked
                assert all(text == Mentions("alarm", 1) for text, _ in outcomes)
                outcomes = await each_fails(it.bus, n, 50, timeout=1)
                assert all(1 <= took < 10 for _, took in outcomes)  # Sequential timeouts would take 50 s.
                assert not any(text == Mentions("arrive") for text, _ in outcomes)  # they were not sent
                for _ in range(5):
                    await (await inbox.one()).ack()
                await use_during_alarm(AmqpBus("", connector=it.bus._connector), n)
                await eventually(lambda: [type(event) for event in events] == [BusBlocked])
                async with anyio.create_task_group() as tasks:
                    # On a busy machine, starting `rabbitmqctl` can take longer than the default timeout.
                    tasks.start_soon(partial(it.bus.publish, n("x"), "k", Message(b"patient"), timeout=120))
                    await anyio.wait_all_tasks_blocked()
                    await rabbit.ctl("set_vm_memory_high_watermark", "absolute", "1GiB")
            finally:
                await rabbit.ctl("set_vm_memory_high_watermark", "absolute", "1GiB")
            assert not it.bus.is_blocked
            await eventually(lambda: [type(event) for event in events] == [BusBlocked, BusUnblocked])
            assert events[0].path == "link"
            arrived = []
            for _ in range(4):
                delivery = await inbox.one()
                arrived.append(delivery.body)
                await delivery.ack()
            assert len(set(arrived)) == 4  # Three were sent before the block, and one waited for it to end.
            assert arrived[-1] == b"patient"


@pytest.mark.slow
async def test_connection_loss_during_alarm_is_reported(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        await send(it.bus, n, b"1")
        await rabbit.ctl("set_vm_memory_high_watermark", "absolute", "1MB")
        try:
            await each_fails(it.bus, n, 1, timeout=0.3)
            async with anyio.create_task_group() as tasks:
                for _ in range(5):
                    tasks.start_soon(failing, it.bus.publish(n("x"), "k", Message(b"2"), timeout=9))
                await anyio.wait_all_tasks_blocked()
                began = anyio.current_time()
                it.proxy.cut()
            assert anyio.current_time() - began < 3  # The timeout is 9 s.
        finally:
            await rabbit.ctl("set_vm_memory_high_watermark", "absolute", "1GiB")


async def test_consumer_timeout_cancels_consumer_and_redelivers_message(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        policy = {"pattern": f"^{n('q')}$", "definition": {"consumer-timeout": 2000}, "apply-to": "queues"}
        await rabbit.api("PUT", f"/api/policies/%2Ffog/{n('late')}", policy)
        reasons, inbox = list[str](), Inbox()
        consumer = await it.bus.consume(n("q"), inbox, prefetch=5, on_lost=reasons.append)
        await send(it.bus, n, b"long")
        held = await inbox.one()
        with anyio.fail_after(15):
            await eventually(lambda: len(reasons) == 1)
            assert reasons == [Mentions("cancelled")]
            await held.ack()
            assert (it.bus.stats.settled, it.bus.stats.stale_settles) == (0, 1)
            await consumer.close()
            again = Inbox()
            await it.bus.consume(n("q"), again, prefetch=5)
            delivery = await again.one()
        assert delivery.redelivered
        await delivery.ack()
        await send(it.bus, n, b"next")
        await (await again.one()).ack()
        assert (it.bus.is_open, it.bus.stats.connections, len(reasons)) == (True, 1, 1)


async def outlive(broker: RabbitMQ, n: Names) -> None:
    """Check that confirmed messages survive kill -9, other publishes raise, and the loss is reported promptly."""
    bus, inbox, reasons = AmqpBus(broker.amqp_url), Inbox(), list[str]()
    confirmed: set[bytes] = set()
    raised: set[bytes] = set()
    told_at: list[float] = []

    async def publisher(name: int) -> None:
        for number in range(1_000_000):
            body = f"{name}-{number}".encode()
            try:
                await bus.publish(n("x"), "k", Message(body), timeout=30)
                confirmed.add(body)
            except BusUnavailable:
                raised.add(body)
                told_at.append(anyio.current_time())
                return

    async with quiet():
        await bus.open()
        await bus.declare(work(n))
        await bus.consume(n("q"), inbox, prefetch=10, on_lost=reasons.append)
        await broker.flush_declarations()
        async with anyio.create_task_group() as tasks:
            for name in range(20):
                tasks.start_soon(publisher, name)
            await eventually(lambda: len(confirmed) > 500)
            killed_at = anyio.current_time()
            await broker.kill9()
            with anyio.fail_after(10):
                await bus.wait_lost()
        assert max(told_at) - killed_at < 10  # The timeout is 30 s.
        assert (len(reasons), len(raised)) == (1, 20)
        inbox.deliveries.clear()
        error, took = await failing(bus.open())
        assert "Connection refused" in str(error)
        assert took < 8  # The timeout is 10 s.
        await broker.restart()
        with anyio.fail_after(DEADLINE_S):
            await bus.open()
        await bus.consume(n("q"), inbox, prefetch=1000)
        got = set()
        while not confirmed <= got:
            for delivery in await inbox.take(1):
                got.add(delivery.body)
                await delivery.ack()
        assert got <= confirmed | raised
        await bus.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "subscribed"])
async def test_burst_of_acks_is_not_lost_when_the_consumer_closes(
    rabbit: RabbitMQ, n: Names, monkeypatch, is_cancelled
):
    monkeypatch.setattr("fogactors.bus.amqp.consumer.FLUSH_S", 2.0)  # A busy machine can be slow to commit.
    async with far(rabbit, n) as it:
        inbox, redelivered = Inbox(), Inbox()
        await send(it.bus, n, b"unsettled", *(b"acked",) * 100)
        consumer = await it.bus.consume(n("q"), inbox, prefetch=101)
        _, *others = await inbox.take(101)  # While the first delivery is unsettled, each ack needs its own frame.
        if is_cancelled:
            await consumer.cancel()
        for delivery in others:
            await delivery.ack()
        await consumer.close()
        await it.bus.consume(n("q"), redelivered, prefetch=102)
        first = await redelivered.take(1)
        await send(it.bus, n, b"last")
        assert bodies([*first, *await redelivered.take(1)]) == [b"unsettled", b"last"]


async def test_confirmed_messages_survive_broker_kill(rabbit: RabbitMQ, n: Names):
    await outlive(rabbit, n)


@pytest.mark.slow
async def test_confirmed_messages_survive_kill_on_older_rabbitmq(rabbit40: RabbitMQ, n: Names):
    await outlive(rabbit40, n)


@pytest.mark.slow
async def test_older_broker_produces_same_errors(rabbit40: RabbitMQ, n: Names):
    from .test_refusals import everybody, refused

    assert await refused(rabbit40.amqp_url_for("nobody", "secret")) == Mentions("nobody", "password")
    assert await refused(rabbit40.amqp_url.replace("%2Ffog", "%2Fnone")) == Mentions("/none")
    async with far(rabbit40, n, max_body=20 << 20) as it:
        outcomes = await everybody(
            it.bus, n, {"missing": (n("none"), "k", Message(b"1")), "large": (n("x"), "k", Message(bytes(17 << 20)))}
        )
        assert outcomes["innocent"] == [None] * 60
        assert [type(each).__name__ for each in outcomes["missing"] + outcomes["large"]] == ["Unroutable"] * 3 + [
            "MessageTooLarge"
        ] * 3
