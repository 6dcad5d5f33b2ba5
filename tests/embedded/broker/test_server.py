"""The embedded broker's AMQP server, tested with pika and with malicious peers."""

from __future__ import annotations

import asyncio
import random
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import anyio
import anyio.from_thread
import anyio.to_thread
import pika
import pytest
from pamqp import commands, frame
from pika.exceptions import ChannelClosedByBroker, NackError, ProbableAuthenticationError, UnroutableError

from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus
from fogactors.bus.amqp.frames import METHOD, PROTOCOL_HEADER, frame_of
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.server import serve
from fogactors.embedded.journal import Journal, journal, redo
from fogactors.errors import QueueMissing
from fogactors.wire import Binding, Exchange, Queue, Topology
from tests.support.errors import raises
from tests.support.polling import eventually

pytestmark = pytest.mark.asyncio
KEY = "x"


@asynccontextmanager
async def served(folder: Path | None = None) -> AsyncIterator[int]:
    """Run a server, with a journal in `folder` if it is given."""
    async with AsyncExitStack() as stack:
        broker = await stack.enter_async_context(MemoryBroker(dead_letter_retry_s=0.05).running())
        if folder is not None:
            broker.keep(await stack.enter_async_context(Journal.open(folder)))
        _, port = await stack.enter_async_context(serve(broker, password=KEY))
        yield port


async def by_pika(port: int, work: Callable[[Any], Any], password: str = KEY) -> Any:
    """Call `work` with a pika channel in a thread."""

    def run() -> Any:
        login = pika.PlainCredentials("anybody", password)
        connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, credentials=login))
        try:
            return work(connection.channel())
        finally:
            if connection.is_open:
                connection.close()

    with anyio.fail_after(20):
        return await anyio.to_thread.run_sync(run)


@pytest.mark.parametrize(("queue", "is_synced"), [("jobs", True), ("missing", False)])
async def test_confirm_syncs_the_disk_only_for_a_saved_message(tmp_path, monkeypatch, queue, is_synced):
    syncs = []

    def work(channel: Any) -> None:
        channel.queue_declare("jobs", durable=True)
        channel.confirm_delivery()
        channel.basic_publish("", "jobs", b"first")  # Once this is confirmed, no sync is pending.
        channel.queue_declare("other", durable=True)  # This change is not synced yet.
        syncs.clear()
        channel.basic_publish("", queue, b"second")
        assert bool(syncs) == is_synced

    monkeypatch.setattr(journal, "SYNC_S", 3600)
    monkeypatch.setattr(redo, "sync_file", syncs.append)
    async with served(tmp_path) as port:
        await by_pika(port, work)


async def test_pika_can_publish_and_fetch_message_with_all_properties():
    def work(channel: Any) -> Any:
        channel.queue_declare("jobs", durable=True)
        channel.confirm_delivery()
        sent = pika.BasicProperties(headers={"a": [1, {"b": None}]}, app_id="x", timestamp=1_700_000_000, type="t")
        channel.basic_publish("", "jobs", b"one", sent)
        channel.basic_publish("", "jobs", b"x" * 300_000)
        method, got, body = channel.basic_get("jobs")
        assert (body, method.message_count, method.redelivered) == (b"one", 1, False)
        assert (got.headers, got.app_id, got.timestamp, got.type) == (sent.headers, "x", 1_700_000_000, "t")
        channel.basic_reject(method.delivery_tag)
        method, got, body = channel.basic_get("jobs", auto_ack=True)
        assert (body, method.redelivered) == (b"one", True)
        assert (got.headers, got.timestamp) == ({**sent.headers, "x-delivery-count": 1}, 1_700_000_000)
        return channel.basic_get("jobs", auto_ack=True)[2], channel.basic_get("jobs")[0]

    async with served() as port:
        assert await by_pika(port, work) == (b"x" * 300_000, None)


async def test_pika_consumes_with_prefetch_and_acks_multiple_messages():
    def work(channel: Any) -> list[bytes]:
        channel.exchange_declare("news", "topic", durable=True)
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "news", "a.#")
        for number in range(10):
            channel.basic_publish("news", f"a.{number}", b"%d" % number)
        channel.basic_qos(prefetch_count=3)
        got: list[bytes] = []
        for method, _, body in channel.consume(queue, inactivity_timeout=5):
            got.append(body)
            if len(got) % 3 == 0 or len(got) == 10:
                channel.basic_ack(method.delivery_tag, multiple=True)
            if len(got) == 10:
                channel.cancel()
                return got
        raise AssertionError

    async with served() as port:
        assert await by_pika(port, work) == [b"%d" % number for number in range(10)]


@pytest.mark.parametrize(("first", "second", "ready"), [(1, 3, 3), (3, 1, 3), (1, 0, 0)])
async def test_prefetch_count_applies_to_existing_consumer(first: int, second: int, ready: int):
    def work(channel: Any) -> int:
        channel.queue_declare("jobs")
        for _ in range(6):
            channel.basic_publish("", "jobs", b"")
        channel.basic_qos(prefetch_count=first)
        messages = channel.consume("jobs", inactivity_timeout=5)
        method, _, _ = next(messages)
        channel.basic_qos(prefetch_count=second)
        if second < first:
            channel.basic_ack(method.delivery_tag)
        return channel.queue_declare("jobs", passive=True).method.message_count

    async with served() as port:
        assert await by_pika(port, work) == ready


@pytest.mark.expensive
async def test_consumer_without_prefetch_drains_queue_larger_than_socket_buffers():
    def work(channel: Any) -> int:
        channel.queue_declare("jobs")
        for _ in range(300):
            channel.basic_publish("", "jobs", b"x" * 100_000)
        got = 0
        for method, _, _ in channel.consume("jobs", inactivity_timeout=5):
            if method is None:
                return got
            got += 1
            channel.basic_ack(method.delivery_tag)
            if got == 300:
                return got
        return got

    async with served() as port:
        assert await by_pika(port, work) == 300


async def test_pika_client_gets_the_same_errors_as_from_rabbitmq():
    def unroutable(channel: Any) -> None:
        channel.confirm_delivery()
        with pytest.raises(UnroutableError):
            channel.basic_publish("", "nobody", b"", mandatory=True)

    def missing(channel: Any) -> None:
        with raises(ChannelClosedByBroker, "nobody", reply_code=404):
            channel.queue_declare("nobody", passive=True)

    async with served() as port:
        await by_pika(port, unroutable)
        await by_pika(port, missing)
        with pytest.raises(ProbableAuthenticationError):
            await by_pika(port, missing, password="guessed")


async def test_auto_delete_queue_and_exchange_are_deleted_with_last_consumer():
    def work(channel: Any) -> None:
        queue = channel.queue_declare("", auto_delete=True).method.queue
        channel.exchange_declare("news", "fanout", auto_delete=True)
        channel.queue_bind(queue, "news")
        channel.basic_publish("news", "", b"one")
        assert channel.basic_get(queue, auto_ack=True)[2] == b"one"  # A get does not count as a consumer.
        first, second = (channel.basic_consume(queue, print) for _ in range(2))
        channel.basic_cancel(first)
        channel.queue_declare(queue, passive=True)
        channel.basic_cancel(second)
        with raises(ChannelClosedByBroker, reply_code=404):
            channel.queue_declare(queue, passive=True)
        with raises(ChannelClosedByBroker, reply_code=404):
            channel.connection.channel().exchange_declare("news", passive=True)

    async with served() as port:
        await by_pika(port, work)


async def test_exclusive_consumer_blocks_other_consumers():
    def work(channel: Any) -> None:
        channel.queue_declare("jobs")
        alone = channel.basic_consume("jobs", print, exclusive=True)
        other = channel.connection.channel()
        with raises(ChannelClosedByBroker, "exclusive", reply_code=403):
            other.basic_consume("jobs", print)
        channel.basic_cancel(alone)
        channel.basic_consume("jobs", print)
        with raises(ChannelClosedByBroker, "exclusive", reply_code=403):
            channel.basic_consume("jobs", print, exclusive=True)

    async with served() as port:
        await by_pika(port, work)


async def test_transaction_applies_publishes_and_acks_atomically():
    def work(channel: Any) -> None:
        channel.queue_declare("jobs")
        channel.basic_publish("", "jobs", b"old")
        old = channel.basic_get("jobs")[0].delivery_tag
        channel.tx_select()
        for end in (channel.tx_rollback, channel.tx_commit):
            channel.basic_publish("", "jobs", b"new")
            channel.basic_ack(old)
            assert channel.basic_get("jobs")[0] is None
            end()
        channel.close()  # Closing requeues the unsettled messages.
        other = channel.connection.channel()
        assert [other.basic_get("jobs")[2] for _ in range(2)] == [b"new", None]

    async with served() as port:
        await by_pika(port, work)


async def test_exchanges_route_by_headers_and_to_other_exchanges():
    def work(channel: Any) -> list[bytes]:
        channel.queue_declare("any")
        channel.queue_declare("all")
        channel.exchange_declare("first", "topic")
        channel.exchange_declare("second", "headers", internal=True)
        channel.exchange_bind("second", "first", "a.#")
        channel.exchange_bind("first", "second", arguments={"x-match": "any", "loop": 1})
        wanted = {"kind": "x", "size": 3}
        channel.queue_bind("any", "second", arguments={**wanted, "x-match": "any"})
        channel.queue_bind("all", "second", arguments=wanted)
        for key, headers in (("a.1", wanted), ("a.2", {"size": 3, "loop": 1}), ("a.3", {"size": 4}), ("b", wanted)):
            channel.basic_publish("first", key, key, pika.BasicProperties(headers=headers))
        other = channel.connection.channel()
        other.confirm_delivery()
        with raises(ChannelClosedByBroker, "internal", reply_code=403):
            other.basic_publish("second", "", b"")
        return [channel.basic_get(queue, auto_ack=True)[2] for queue in ("any", "any", "any", "all", "all")]

    async with served() as port:
        assert await by_pika(port, work) == [b"a.1", b"a.2", None, b"a.1", None]


async def test_dead_letter_records_its_origin():
    def work(channel: Any) -> None:
        channel.exchange_declare("x", "direct")
        channel.queue_declare("dead")
        channel.queue_declare("jobs", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
        channel.queue_bind("jobs", "x", "k")
        channel.basic_publish("x", "k", b"", pika.BasicProperties(expiration="20"))
        method, properties, _ = next(channel.consume("dead", inactivity_timeout=5))
        [death] = properties.headers["x-death"]
        assert (method.exchange, method.routing_key) == ("", "dead")
        assert (death["queue"], death["reason"], death["exchange"], death["routing-keys"]) == (
            "jobs",
            "expired",
            "x",
            ["k"],
        )
        assert death["original-expiration"] == "20"

    async with served() as port:
        await by_pika(port, work)


async def test_non_ascii_names_are_accepted_and_string_max_length_is_rejected():
    def names(channel: Any) -> Any:
        channel.exchange_declare("aufträge", "fanout")
        channel.queue_declare("größe [1]", arguments={"x-max-length": 10})
        channel.queue_bind("größe [1]", "aufträge")
        channel.basic_publish("aufträge", "", b"one")
        return next(channel.consume("größe [1]"))[2]

    def limits(channel: Any) -> None:
        with raises(ChannelClosedByBroker, "x-max-length", 10, reply_code=406):
            channel.queue_declare("jobs", arguments={"x-max-length": "10"})

    async with served() as port:
        assert await by_pika(port, names) == b"one"
        await by_pika(port, limits)


async def test_simultaneous_channel_close_does_not_affect_other_channels():
    def work(channel: Any) -> None:
        other = channel.connection.channel()
        other._impl._send_method(pika.spec.Basic.Ack(99))  # Send an invalid ack, then close before the reply.
        with raises(ChannelClosedByBroker, "delivery tag", reply_code=406):
            other.close()
        channel.queue_declare("jobs")  # The broker handles this request after the close handshake.

    async with served() as port:
        await by_pika(port, work)


async def test_disconnect_deletes_only_that_clients_queues():
    def declare_and_delete(channel: Any) -> None:
        channel.queue_declare("mine", exclusive=True)
        channel.queue_delete("mine")
        anyio.from_thread.run(bus.declare, Topology(queues=(Queue("mine"),)))

    async with served() as port:
        bus = AmqpBus(f"amqp://user:{KEY}@127.0.0.1:{port}")
        await bus.open()
        await by_pika(port, declare_and_delete)
        assert (await bus.inspect("mine")).ready == 0
        await bus.close()


def login() -> list[bytes]:
    """Return the frames that log in and open channel 1."""
    return [
        b"AMQP\x00\x00\x09\x01",
        frame.marshal(commands.Connection.StartOk({}, "PLAIN", f"\0u\0{KEY}"), 0),
        frame.marshal(commands.Connection.TuneOk(0, 0, 0), 0),
        frame.marshal(commands.Connection.Open("/"), 0),
        frame.marshal(commands.Channel.Open(), 1),
        frame.marshal(commands.Queue.Declare(queue="jobs"), 1),
    ]


@pytest.mark.system
async def test_stalled_consumer_uses_bounded_memory():
    async with served() as port:
        bus = AmqpBus(f"amqp://user:{KEY}@127.0.0.1:{port}")
        await bus.open()
        with socket.create_connection(("127.0.0.1", port)) as peer:
            peer.sendall(b"".join([*login(), frame.marshal(commands.Basic.Consume(queue="jobs", no_ack=True), 1)]))
            await eventually(lambda: _has_consumer(bus))
            await bus.declare(Topology((Exchange("x", "direct"),), bindings=(Binding("x", "k", "jobs"),)))
            for _ in range(5000):
                await bus.publish("x", "k", Message(b"x" * 10_000))
            assert (await bus.inspect("jobs")).ready > 1000
        await bus.close()


@pytest.mark.expensive
async def test_stalled_consumer_joining_long_queue_uses_bounded_memory():
    async with served() as port:
        bus = AmqpBus(f"amqp://user:{KEY}@127.0.0.1:{port}")
        await bus.open()
        await bus.declare(Topology((Exchange("x", "direct"),), (Queue("jobs"),), (Binding("x", "k", "jobs"),)))
        for _ in range(2000):
            await bus.publish("x", "k", Message(b"x" * 10_000))
        with socket.create_connection(("127.0.0.1", port)) as peer:
            peer.sendall(b"".join([*login(), frame.marshal(commands.Basic.Consume(queue="jobs"), 1)]))
            await eventually(lambda: _has_consumer(bus))
            assert (await bus.inspect("jobs")).ready > 1000
        await bus.close()


async def _has_consumer(bus: AmqpBus) -> bool:
    try:
        return (await bus.inspect("jobs")).consumers == 1
    except QueueMissing:
        return False


def frames(rng: random.Random) -> list[bytes]:
    """Return the frames of a login and some operations, with one frame corrupted or out of order."""
    publish = frame.marshal(commands.Basic.Publish(exchange="", routing_key="jobs"), 1)
    header = struct.pack(">BHI", 2, 1, 14) + struct.pack(">HHQH", 60, 0, 3, 0) + b"\xce"
    whole = [
        *login(),
        publish,
        header,
        struct.pack(">BHI", 3, 1, 3) + b"abc\xce",
        frame.marshal(commands.Basic.Consume(queue="jobs"), 1),
        frame.marshal(commands.Basic.Ack(1), 1),
    ]
    at = rng.randrange(len(whole))
    match rng.randrange(5):
        case 0:
            whole[at] = whole[at][: rng.randrange(len(whole[at]))]
        case 1:
            whole[at] = bytes(byte ^ (rng.random() < 0.1) * rng.randrange(256) for byte in whole[at])
        case 2:
            whole.insert(at, whole[rng.randrange(len(whole))])
        case 3:
            del whole[at]
        case _:
            whole.insert(at, rng.randbytes(rng.choice([1, 8, 300])))
    return whole


@pytest.mark.expensive
async def test_malformed_input_affects_only_senders_connection():
    seed = random.SystemRandom().getrandbits(32)
    print(f"random.Random({seed})")  # noqa: T201 - pytest shows it when the test fails
    rng = random.Random(seed)

    def attack(port: int) -> None:
        for _ in range(300):
            with socket.create_connection(("127.0.0.1", port), timeout=5) as peer:
                peer.sendall(b"".join(frames(rng)))
                peer.shutdown(socket.SHUT_WR)
                while peer.recv(65_536):
                    pass

    faults: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: faults.append(context))
    async with served() as port:
        well = AmqpBus(f"amqp://user:{KEY}@127.0.0.1:{port}")
        await well.open()
        with anyio.fail_after(60):
            await anyio.to_thread.run_sync(attack, port)
        assert (await well.inspect("jobs")).name == "jobs"
        assert well.stats.connections == 1
        await well.close()
    assert not faults


async def test_rejected_message_is_nacked_once(tmp_path):
    def work(channel: Any) -> tuple[int, int]:
        channel.queue_declare("full", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
        channel.confirm_delivery()
        taken = 0
        for _ in range(10):
            with suppress(NackError):
                channel.basic_publish("", "full", b"x")
                taken += 1
        return taken, channel.queue_declare("full", passive=True).method.message_count

    async with served(tmp_path) as port:
        taken, there = await by_pika(port, work)
        assert taken == there < 10


async def test_channel_can_be_closed_and_reopened_after_error(tmp_path):
    def work(channel: Any) -> str:
        channel.queue_declare("q", durable=True)
        for _ in range(5):
            channel.basic_publish("", "q", b"x")
            channel.basic_publish("missing", "q", b"x")
            with suppress(ChannelClosedByBroker):
                channel.close()
            channel = channel.connection.channel()
        return channel.queue_declare("q", passive=True).method.queue

    async with served(tmp_path) as port:
        assert await by_pika(port, work) == "q"


async def test_ack_all_in_transaction_does_not_cover_later_deliveries():
    def work(channel: Any) -> bytes:
        channel.queue_declare("q", durable=True)
        for body in (b"one", b"two"):
            channel.basic_publish("", "q", body)
        channel.tx_select()
        channel.basic_get("q")
        channel.basic_ack(0, multiple=True)
        channel.basic_get("q")
        channel.tx_commit()
        channel.basic_recover(requeue=True)
        return channel.basic_get("q")[2]

    async with served() as port:
        assert await by_pika(port, work) == b"two"


@pytest.mark.expensive
async def test_get_waits_for_message_to_load_from_disk(tmp_path):
    def work(channel: Any) -> int:
        channel.queue_declare("q", durable=True)
        for _ in range(10):
            channel.basic_publish("", "q", b"x" * 3_000_000)
        got = 0
        while channel.basic_get("q", auto_ack=True)[0] is not None:
            got += 1
        return got

    async with served(tmp_path) as port:
        assert await by_pika(port, work) == 10


def wrong_login(properties: bytes = b"") -> bytes:
    credentials = commands.Connection.StartOk({}, "PLAIN", "\0u\0wrong").marshal()[4:]
    return frame_of(METHOD, 0, b"\0\x0a\0\x0b" + len(properties).to_bytes(4) + properties + credentials)


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        pytest.param(wrong_login(bytes(5000)), 501, id="oversized"),
        pytest.param(wrong_login(b"\x01a?"), 403, id="properties are not decoded"),
        pytest.param(frame.marshal(commands.Connection.UpdateSecret("a", "b"), 0), 503, id="other method"),
    ],
)
async def test_first_frame_must_be_valid_login_within_size_limit(sent, code):
    async with served() as port, await anyio.connect_tcp("127.0.0.1", port) as peer:
        await peer.send(PROTOCOL_HEADER)
        await peer.receive()
        await peer.send(sent)
        assert frame.unmarshal(await peer.receive())[2].reply_code == code


async def test_client_of_another_version_is_rejected_and_logged(caplog):
    client = {"product": "fogactors", "connection_name": "shop (publish)"}
    start = commands.Connection.StartOk(client, "PLAIN", f"\0user\0{KEY}")
    async with served() as port, await anyio.connect_tcp("127.0.0.1", port) as peer:
        await peer.send(PROTOCOL_HEADER)
        await peer.receive()
        await peer.send(frame.marshal(start, 0))
        assert frame.unmarshal(await peer.receive())[2].reply_code == 540
    assert "client 'shop' cannot use" in caplog.text


async def test_only_one_login_attempt_is_allowed_per_connection():
    async with served() as port, await anyio.connect_tcp("127.0.0.1", port) as peer:
        for sent in (PROTOCOL_HEADER, wrong_login()):
            await peer.send(sent)
            await peer.receive()
        await peer.send(login()[1])
        with pytest.raises(anyio.EndOfStream):
            await peer.receive()
