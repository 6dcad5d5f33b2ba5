"""A rejection by the broker promptly raises an actionable one-line error, only in the caller that caused it."""

from __future__ import annotations

import asyncio

import anyio
import anyio.lowlevel
import pytest
from anyio.abc import SocketAttribute, SocketStream

from fogactors.bus import Delivery, Message
from fogactors.bus.amqp import AmqpBus
from fogactors.errors import AccessRefused, BusUnavailable, FogError, MessageTooLarge, QueueMissing, Unroutable
from tests.bus.amqp.support import failing, far, quiet
from tests.bus.support import Inbox, Names, send, work
from tests.services import RabbitMQ
from tests.support.errors import Mentions, raises
from tests.support.polling import eventually

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]


# -- connecting


async def refused(url: str) -> str:
    async with quiet():
        began = anyio.current_time()
        with pytest.raises(AccessRefused) as caught:
            await AmqpBus(url).open(timeout=10)
        assert anyio.current_time() - began < 2
        assert "\n" not in str(caught.value)
        return str(caught.value)


async def test_bad_password_missing_vhost_and_denied_access_are_reported(rabbit: RabbitMQ):
    assert await refused(rabbit.amqp_url_for("nobody", "secret")) == Mentions("nobody", "password")
    text = await refused(rabbit.amqp_url.replace("%2Ffog", "%2Fnone"))
    assert text == Mentions("/none")
    assert "vhost /none not found" in text
    await rabbit.api("PUT", "/api/vhosts/%2Fother")
    text = await refused((await rabbit.add_user("stranger")).replace("%2Ffog", "%2Fother"))
    assert text == Mentions("/other")
    assert "access to vhost '/other' refused" in text


async def test_broker_connection_limit_raises_bus_unavailable(rabbit: RabbitMQ):
    await rabbit.api("PUT", "/api/vhosts/%2Ffull")
    url = await rabbit.add_user("crowd", vhost="/full")
    await rabbit.api("PUT", "/api/vhost-limits/%2Ffull/max-connections", {"value": 0})
    async with quiet():
        error, took = await failing(AmqpBus(url).open())
    assert "limit" in str(error)
    assert took < 8  # The broker rejects the connection before the 10 s timeout.


async def test_tls_to_plaintext_port_is_reported(rabbit: RabbitMQ):
    assert await refused(rabbit.amqp_url.replace("amqp:", "amqps:")) == Mentions("TLS")


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
        b"AMQP\x00\x01\x00\x00",
        b"\x15\x03\x03\x00\x02\x02\x46",
    ],
    ids=["http", "other AMQP", "TLS alert"],
)
async def test_non_amqp_server_is_reported(answer: bytes):
    async def serve(stream: SocketStream) -> None:
        async with stream:
            await stream.receive()
            await stream.send(answer)

    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, serve)
        port = listener.extra(SocketAttribute.local_port)
        text = await refused(f"amqp://u:p@127.0.0.1:{port}/")
        tasks.cancel_scope.cancel()
    assert text == Mentions("AMQP", "0-9-1")


async def test_access_refused_is_raised_only_if_all_hosts_refuse(rabbit: RabbitMQ):
    async with quiet():
        wrong = rabbit.amqp_url_for("nobody", "secret")
        good = f"127.0.0.1:{rabbit.port}"
        error, _ = await failing(AmqpBus(wrong.replace(good, f"{good},127.0.0.1:1")).open())
        assert str(error) == Mentions("password")
        assert "127.0.0.1:1: Connection refused" in str(error)
        with pytest.raises(AccessRefused, match=r"password.*password"):
            await AmqpBus(wrong.replace(good, f"{good},{good}")).open()


# -- publishing on a shared channel


async def everybody(bus: AmqpBus, n: Names, culprits: dict[str, tuple[str, str, Message]]) -> dict[str, list]:
    """Run three rounds of twenty valid publishes with `culprits` in the middle, and return the outcomes."""
    outcomes: dict[str, list] = {name: [] for name in ("innocent", *culprits)}

    async def one(name: str, exchange: str, key: str, message: Message) -> None:
        try:
            await bus.publish(exchange, key, message, timeout=5)
        except FogError as error:
            outcomes[name].append(error)
        else:
            outcomes[name].append(None)

    for _ in range(3):
        async with anyio.create_task_group() as tasks:
            for number in range(20):
                if number == 10:
                    for name, culprit in culprits.items():
                        tasks.start_soon(one, name, *culprit)
                tasks.start_soon(one, "innocent", n("x"), "k", Message(b"fine"))
    return outcomes


async def test_channel_error_fails_only_offending_publish(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n, max_body=20 << 20) as it:
        large = Message(bytes(17 << 20))
        outcomes = await everybody(
            it.bus, n, {"missing": (n("none"), "k", Message(b"1")), "large": (n("x"), "k", large)}
        )
        assert [type(each) for each in outcomes["missing"]] == [Unroutable] * 3
        assert str(outcomes["missing"][0]) == Mentions("exchange")
        assert [type(each) for each in outcomes["large"]] == [MessageTooLarge] * 3
        assert all(each.unsent is large for each in outcomes["large"])
        assert outcomes["innocent"] == [None] * 60
        assert it.bus.stats.connections == 1
        assert it.bus.is_open
        # Messages that were unconfirmed at the error were republished. They may be duplicated but not lost.
        assert (await it.bus.inspect(n("q"))).ready >= 60


async def test_buffered_messages_survive_channel_error(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        body, failed = bytes(100_000), list[FogError]()

        async def culprit() -> None:
            with pytest.raises(Unroutable) as caught:
                await it.bus.publish(n("none"), "k", Message(b"1"))
            failed.append(caught.value)

        for _ in range(10):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(culprit)
                for _ in range(30):
                    tasks.start_soon(send, it.bus, n, body)
        assert (len(failed), it.bus.stats.published, it.bus.stats.connections, it.bus.is_open) == (10, 300, 1, True)


async def test_connection_survives_publishes_while_channel_is_closing(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        failed = []

        async def culprit() -> None:
            try:
                await it.bus.publish(n("none"), "k", Message(b"1"))
            except Unroutable as error:
                failed.append(error)

        with anyio.fail_after(20):
            for _ in range(10):
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(culprit)
                    told = len(failed)
                    while len(failed) == told:  # Publish once per event loop iteration.
                        tasks.start_soon(send, it.bus, n, b"fine")
                        await anyio.lowlevel.checkpoint()
        assert (len(failed), it.bus.stats.connections, it.bus.is_open) == (10, 1, True)


async def test_missing_permission_fails_only_offending_caller(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it, quiet():
        url = await rabbit.add_user(n("user"), write=f"^{n.prefix}\\.x$", read=f"^{n.prefix}\\.q$")
        bus = AmqpBus(url)
        await bus.open()
        outcomes = await everybody(bus, n, {"refused": ("amq.topic", "k", Message(b"1"))})
        assert [type(each) for each in outcomes["refused"]] == [AccessRefused] * 3
        assert "write access to exchange 'amq.topic'" in str(outcomes["refused"][0])
        assert outcomes["innocent"] == [None] * 60
        assert bus.stats.connections == 1
        with pytest.raises(AccessRefused, match="configure access"):
            await bus.declare(work(Names()))
        with pytest.raises(AccessRefused, match="configure access"):
            await bus.open_exclusive(n("mine"), ())
        await it.bus.declare(work(other := Names()))
        with pytest.raises(AccessRefused, match="read access to queue"):
            await bus.consume(other("q"), Inbox(), prefetch=1)
        await send(bus, n, b"still fine")
        await bus.close()


async def test_values_over_amqp_limits_are_rejected_without_side_effects(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        long = "x" * 256
        for key, message in ((long, Message(b"")), ("k", Message(b"", type=long))):
            with raises(Unroutable, "AMQP"):
                await it.bus.publish(n("x"), key, message)
        await send(it.bus, n, b"fine")
        assert it.bus.stats.connections == 1


async def test_oversized_correlation_id_is_omitted_from_properties(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        inbox = Inbox()
        await it.bus.consume(n("q"), inbox, prefetch=1)
        await it.bus.publish(n("x"), "k", Message(b"conversation", correlation_id="x" * 256))
        delivery = await inbox.one()
        await delivery.ack()
        assert (delivery.body, delivery.correlation_id) == (b"conversation", None)


async def test_handler_exception_keeps_connection_open(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        complaints, inbox = list[str](), Inbox()

        def clumsy(delivery: Delivery) -> None:
            inbox(delivery)
            raise ZeroDivisionError

        await it.bus.consume(n("q"), clumsy, prefetch=5)
        asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(context["message"]))
        await send(it.bus, n, b"1", b"2")
        assert len(await inbox.take(2)) == 2
        assert complaints == [Mentions(n("q"))] * 2
        assert it.bus.is_open


async def test_consumer_channel_error_does_not_affect_others(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        reasons, other, inbox, heir = list[str](), list[str](), Inbox(), Inbox()
        consumer = await it.bus.consume(n("q"), inbox, prefetch=5, priority=1, on_lost=reasons.append)
        await it.bus.consume(n("q"), heir, prefetch=5, on_lost=other.append)
        with pytest.raises(QueueMissing):
            await it.bus.consume(n("none"), Inbox(), prefetch=1, on_lost=other.append)
        await send(it.bus, n, b"1")
        held = await inbox.one()
        consumer.ack(999)  # This causes error 406, like a consumer timeout on RabbitMQ 4.0.
        await eventually(lambda: len(reasons) == 1)
        assert "unknown delivery tag 999" in reasons[0]
        await held.ack()
        assert it.bus.stats.stale_settles == 1
        assert (await heir.one()).redelivered
        await consumer.close()
        await it.bus.consume(n("q"), inbox, prefetch=5, priority=1)
        await send(it.bus, n, b"2")
        assert (await inbox.one()).body == b"2"
        assert (len(reasons), other, it.bus.is_open) == (1, [], True)


async def test_every_request_to_unresponsive_broker_times_out(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        it.proxy.stall()
        with anyio.fail_after(13):
            async with anyio.create_task_group() as tasks:
                for question in (
                    it.bus.inspect(n("q")),
                    it.bus.purge(n("q")),
                    it.bus.consume(n("q"), Inbox(), prefetch=1),
                    it.bus.open_exclusive("", ()),
                ):
                    tasks.start_soon(failing, question)
        with anyio.fail_after(0.1), pytest.raises(BusUnavailable):
            await it.bus.publish(n("x"), "k", Message(b""), timeout=0.01)
