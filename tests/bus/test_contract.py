"""The contract of every bus, on the embedded broker and RabbitMQ 4.0 to 4.3. See also `test_contract_loss.py`.

The tests assert only behavior common to all brokers. They treat queue limits as approximate and poll counts that lag.
"""

from __future__ import annotations

import random

import anyio
import pytest

from fogactors.bus import Bus, Message
from fogactors.bus.base import UNCOUNTED_REQUEUE
from fogactors.errors import MessageTooLarge, QueueMissing, Unroutable
from fogactors.wire import Binding, Exchange, Policy, Queue, Topology
from fogactors.wire.topology import QueueFamily
from tests.support.polling import eventually

from .conftest import OpenWorld
from .support import Inbox, Names, bodies, send, work

pytestmark = pytest.mark.asyncio


# -- publishing and routing


async def test_message_arrives_unchanged(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await bus.consume(n("q"), inbox, prefetch=10)
        message = Message(
            b"\x00body", "task", "id-1", "application/msgpack", correlation_id="c", reply_to="reply.c", priority=7
        )
        await bus.publish(n("x"), "k", message)
        got = await inbox.one()
        assert (got.body, got.type, got.message_id, got.content_type) == (
            b"\x00body",
            "task",
            "id-1",
            "application/msgpack",
        )
        assert (got.correlation_id, got.reply_to, got.priority) == ("c", "reply.c", 7)
        assert (got.queue, got.exchange, got.routing_key) == (n("q"), n("x"), "k")
        assert (got.redelivered, got.delivery_count, got.death, got.offset) == (False, 0, None, None)
        await got.ack()
        assert (bus.stats.published, bus.stats.settled, bus.stats.stale_settles) == (1, 1, 0)


async def test_body_of_any_size_arrives_intact(open_world: OpenWorld, n: Names):
    """One RabbitMQ frame holds 131,064 bytes of the body."""
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await bus.consume(n("q"), inbox, prefetch=10)
        sent = [random.randbytes(size) for size in (0, 1, 131_064, 131_065, 1_000_000)]
        await send(bus, n, *sent)
        assert bodies(await inbox.take(5)) == sent


async def test_fire_and_forget_send_delivers_routable_messages_and_never_raises(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await bus.consume(n("q"), inbox, prefetch=10)
        for exchange, key in ((n("x"), "nobody"), (n("x"), "k" * 300), ("", n("q")), (n("x"), "k")):
            bus.send(exchange, key, Message(key.encode()))
        assert (await inbox.one()).body == b"k"
        await bus.close()
        bus.send(n("x"), "k", Message(b"closed"))


async def test_generated_message_ids_are_unique(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await bus.consume(n("q"), inbox, prefetch=10)
        await send(bus, n, b"1", b"2")
        first, second = await inbox.take(2)
        assert first.message_id
        assert first.message_id != second.message_id


async def test_confirmed_message_is_queued(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus = await world.client()
        await bus.declare(work(n))
        await send(bus, n, b"1", b"2", b"3")
        info = await bus.inspect(n("q"))
        assert (info.name, info.ready, info.consumers) == (n("q"), 3, 0)


async def test_unroutable_mandatory_publish_raises_error_containing_unsent_message(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus = await world.client()
        await bus.declare(work(n))
        message = Message(b"lost?")
        with pytest.raises(Unroutable) as caught:
            await bus.publish(n("x"), "no-such-key", message)
        assert caught.value.unsent is message
        await bus.publish(n("x"), "no-such-key", message, mandatory=False)
        await send(bus, n, b"still works")


@pytest.mark.parametrize(
    ("kind", "pattern", "key", "fits"),
    [
        ("direct", "a.b", "a.b", True),
        ("direct", "a.*", "a.b", False),
        ("fanout", "x", "anything", True),
        ("topic", "a.*.c", "a.b.c", True),
        ("topic", "a.*.c", "a.c", False),
        ("topic", "a.#", "a", True),
        ("topic", "a.#", "a.b.c", True),
        ("topic", "a.#", "b.a", False),
        ("topic", "#", "", True),
        ("topic", "#.c", "a.b.c", True),
        ("topic", "a.#.d.*", "a.b.c.d.e", True),
        ("topic", "a.#.d.*", "a.b.c.d", False),
    ],
)
async def test_messages_are_routed_to_matching_queues(open_world: OpenWorld, n: Names, kind, pattern, key, fits):
    async with open_world() as world:
        bus = await world.client()
        await bus.declare(Topology((Exchange(n("x"), kind),), (Queue(n("q")),), (Binding(n("x"), pattern, n("q")),)))
        if fits:
            await send(bus, n, b"1", key=key)
            assert (await bus.inspect(n("q"))).ready == 1
        else:
            with pytest.raises(Unroutable):
                await send(bus, n, b"1", key=key)


async def test_every_bound_queue_receives_one_copy(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus = await world.client()
        await bus.declare(
            Topology(
                (Exchange(n("x"), "topic"),),
                (Queue(n("a")), Queue(n("b"))),
                (
                    Binding(n("x"), "#", n("a")),
                    Binding(n("x"), "k.*", n("a")),
                    Binding(n("x"), "k.#", n("b")),
                ),
            )
        )
        await send(bus, n, b"1", key="k.1")
        assert [(await bus.inspect(n(name))).ready for name in "ab"] == [1, 1]


async def test_oversized_body_is_rejected_before_sending(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus = await world.client(max_body=100)
        await bus.declare(work(n))
        await send(bus, n, b"x" * 100)
        message = Message(b"x" * 101)
        with pytest.raises(MessageTooLarge) as caught:
            await bus.publish(n("x"), "k", message)
        assert caught.value.unsent is message
        assert (await bus.inspect(n("q"))).ready == 1


async def test_prefix_policy_applies_only_to_queues_with_matching_names(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus = await world.client()
        names = (n("f.durable"), n("other"))
        await bus.declare(
            Topology(
                (Exchange(n("x"), "topic"),),
                tuple(Queue(name) for name in names),
                tuple(Binding(n("x"), "#", name) for name in names),
                (QueueFamily(n("f."), Policy(max_length=2, overflow="drop-head")),),
            )
        )
        await send(bus, n, *(b"%d" % number for number in range(20)))

        async def is_short() -> bool:
            return (await bus.inspect(names[0])).ready <= 3

        await eventually(is_short)
        assert (await bus.inspect(names[1])).ready == 20


async def test_bounded_exclusive_queue_drops_oldest_message(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        mine = await bus.open_exclusive(n("mine"), ((n("x"), "k"),), max_length=2)
        await send(bus, n, *(b"%d" % number for number in range(20)))
        await bus.consume(mine, inbox, prefetch=100)
        assert bodies(await inbox.take(2)) == [b"18", b"19"]
        assert (await bus.inspect(n("q"))).ready == 20


# -- consuming and settling


async def test_prefetch_limits_unsettled_deliveries(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await send(bus, n, b"1", b"2", b"3")
        await bus.consume(n("q"), inbox, prefetch=2)
        first, _ = await inbox.take(2)
        assert (await bus.inspect(n("q"))).ready == 1
        assert not inbox.deliveries
        await first.ack()
        assert (await inbox.one()).body == b"3"


async def test_acked_message_is_not_redelivered(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await send(bus, n, b"1", b"2")
        consumer = await bus.consume(n("q"), inbox, prefetch=10)
        first, _ = await inbox.take(2)
        await first.ack()
        await consumer.close()
        await bus.consume(n("q"), inbox, prefetch=10)
        assert (await inbox.one()).body == b"2"
        assert not inbox.deliveries


async def test_deleting_queue_discards_messages_and_notifies_consumer(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox, lost = await world.client(), Inbox(), anyio.Event()
        await bus.declare(work(n))
        await send(bus, n, b"1", b"2")
        await bus.consume(n("q"), inbox, prefetch=1, on_lost=lambda _: lost.set())
        await inbox.one()
        other = await world.client()
        await other.delete(n("q"))
        await eventually(lost.is_set)
        with pytest.raises(QueueMissing):
            await other.inspect(n("q"))
        await other.delete(n("q"))  # Deleting a missing queue succeeds.
        with pytest.raises(Unroutable):
            await send(other, n, b"3")


async def test_queue_does_not_expire_while_it_has_consumer(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n, Policy(expires_ms=800)))
        consumer = await bus.consume(n("q"), inbox, prefetch=1)
        await anyio.sleep(1.1)  # Wait past the expiry time, which does not apply while the queue has a consumer.
        await send(bus, n, b"1")
        await (await inbox.one()).ack()
        await consumer.close()

        async def gone() -> bool:
            # Avoid `inspect`, because a declare resets the expiry timer. Poll slowly, because on RabbitMQ 4.0
            # publishing just as the queue expires closes the connection with INTERNAL_ERROR.
            await anyio.sleep(1.5)
            try:
                await bus.publish(n("x"), "k", Message(b"2"))
            except Unroutable:
                return True
            return False

        await eventually(gone)


async def test_requeued_message_is_delivered_next_and_marked_redelivered(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        # Set a delivery limit, as on task queues. Without one, RabbitMQ 4.0 requeues at the back of the queue.
        await bus.declare(work(n, Policy(delivery_limit=20)))
        await send(bus, n, b"1", b"2")
        await bus.consume(n("q"), inbox, prefetch=1)
        await (await inbox.one()).requeue()
        again = await inbox.one()
        assert (again.body, again.redelivered, again.delivery_count) == (b"1", True, 1)


async def test_release_redelivers_message_and_increments_delivery_count_only_on_old_brokers(
    open_world: OpenWorld, n: Names
):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n, Policy(delivery_limit=20)))
        await send(bus, n, b"1", b"2")
        await bus.consume(n("q"), inbox, prefetch=1)
        counts, delivery = [], await inbox.one()
        for method in ("release", "requeue", "release"):
            await getattr(delivery, method)()
            delivery = await inbox.one()
            assert (delivery.body, delivery.redelivered) == (b"1", True)
            counts.append(delivery.delivery_count)
        assert counts == ([None, 1, 1] if bus.version >= UNCOUNTED_REQUEUE else [1, 2, 3])


async def test_releases_count_toward_the_delivery_limit_only_on_old_brokers(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n, Policy(delivery_limit=2)))
        await send(bus, n, b"1", b"2")
        await bus.consume(n("q"), inbox, prefetch=1)
        for _ in range(3):
            await (await inbox.one()).release()
        assert (await inbox.one()).body == (b"1" if bus.version >= UNCOUNTED_REQUEUE else b"2")


async def test_release_affects_only_its_own_delivery(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n, Policy(delivery_limit=20)))
        await send(bus, n, b"1", b"2", b"3")
        consumer = await bus.consume(n("q"), inbox, prefetch=3)
        first, second, third = await inbox.take(3)
        await consumer.cancel()
        await second.release()
        await second.release()
        await first.ack()
        await third.ack()
        assert (bus.stats.settled, bus.stats.stale_settles) == (3, 1)
        await consumer.close()
        await send(bus, n, b"4")
        await bus.consume(n("q"), inbox, prefetch=3)
        assert bodies(await inbox.take(2)) == [b"2", b"4"]


async def test_second_ack_or_requeue_is_ignored_and_counted_as_stale(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await send(bus, n, b"1")
        await bus.consume(n("q"), inbox, prefetch=1)
        delivery = await inbox.one()
        await delivery.ack()
        await delivery.requeue()
        await delivery.ack()
        assert (bus.stats.settled, bus.stats.stale_settles) == (1, 2)
        await send(bus, n, b"2")
        assert (await inbox.one()).body == b"2"


async def test_ack_on_closed_channel_is_counted_as_stale(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await send(bus, n, b"1")
        consumer = await bus.consume(n("q"), inbox, prefetch=1)
        delivery = await inbox.one()
        await consumer.close()
        await delivery.ack()
        assert bus.stats.stale_settles == 1
        await bus.consume(n("q"), inbox, prefetch=1)
        assert (await inbox.one()).redelivered


async def test_cancelled_consumer_keeps_unsettled_deliveries(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox, other = await world.client(), Inbox(), Inbox()

        async def counts(consumers: int) -> bool:
            return (await bus.inspect(n("q"))).consumers == consumers

        await bus.declare(work(n))
        await send(bus, n, b"1")
        consumer = await bus.consume(n("q"), inbox, prefetch=5)
        held = await inbox.one()
        await consumer.cancel()
        # The cancelled consumer is still counted, so a draining server appears to be available.
        assert await counts(1)
        await bus.consume(n("q"), other, prefetch=5)
        await send(bus, n, b"2")
        assert (await other.one()).body == b"2"
        assert not inbox.deliveries
        await held.ack()
        assert bus.stats.stale_settles == 0
        await eventually(lambda: counts(1))


async def test_in_flight_messages_are_delivered_after_consumer_cancel(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus = await world.client()
        await bus.declare(work(n))
        expected = [str(number).encode() for number in range(200)]
        await send(bus, n, *expected)
        seen: set[bytes] = set()
        cancels = charged = 0
        while len(seen) < len(expected):
            inbox = Inbox()
            consumer = await bus.consume(n("q"), inbox, prefetch=20)
            first = await inbox.one()  # The other messages are in flight.
            await consumer.cancel()
            cancels += 1
            held = [first, *inbox.deliveries]
            charged += sum(each.redelivered for each in held)
            for each in held:
                await each.ack()
            seen |= {each.body for each in held}
            await consumer.close()
        # A message that the queue has assigned but not yet passed to the channel is requeued without being seen.
        assert charged <= cancels


async def test_higher_priority_consumer_is_served_first(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, low, high = await world.client(), Inbox(), Inbox()
        await bus.declare(work(n))
        await bus.consume(n("q"), low, prefetch=5, priority=0)
        await bus.consume(n("q"), high, prefetch=2, priority=10)
        await send(bus, n, b"1", b"2", b"3")
        assert bodies(await high.take(2)) == [b"1", b"2"]
        assert bodies(await low.take(1)) == [b"3"]


async def test_equal_priority_consumers_are_served_round_robin(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, a, b = await world.client(), Inbox(), Inbox()
        await bus.declare(work(n))
        await bus.consume(n("q"), a, prefetch=5)
        await bus.consume(n("q"), b, prefetch=5)
        await send(bus, n, b"1", b"2", b"3", b"4")
        assert sorted(bodies(await a.take(2)) + bodies(await b.take(2))) == [b"1", b"2", b"3", b"4"]


async def test_missing_queue_raises_queue_missing(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus = await world.client()
        with pytest.raises(QueueMissing, match="nothing"):
            await bus.consume(n("nothing"), Inbox(), prefetch=1)
        with pytest.raises(QueueMissing, match="nothing"):
            await bus.inspect(n("nothing"))


async def test_purge_discards_queued_messages(open_world: OpenWorld, n: Names):
    async with open_world() as world:
        bus, inbox = await world.client(), Inbox()
        await bus.declare(work(n))
        await send(bus, n, b"1", b"2", b"3")
        await bus.consume(n("q"), inbox, prefetch=1)
        held = await inbox.one()
        assert await bus.purge(n("q")) == 2
        await held.ack()
        await send(bus, n, b"4")
        assert (await inbox.one()).body == b"4"


async def test_client_implements_the_bus_protocol(open_world: OpenWorld):
    async with open_world() as world:
        bus = await world.client()
        # isinstance() does not see attributes that a wrapper provides through __getattr__.
        assert isinstance(getattr(bus, "_bus", bus), Bus)
