"""Check behavior of the embedded broker that the contract suite does not cover."""

from __future__ import annotations

import anyio
import pytest
from msgspec.structs import replace

from fogactors.bus import Death, Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.errors import (
    AccessRefused,
    BusError,
    BusUnavailable,
    QueueFull,
    TopologyMismatch,
    Unroutable,
)
from fogactors.wire import Binding, Exchange, Policy, Queue, Topology
from fogactors.wire.patterns import topic_matches
from fogactors.wire.topology import due_queue
from tests.bus.support import Inbox, bodies, client, queue
from tests.support.errors import Mentions, raises

# -- exact limits and ordering


@pytest.mark.asyncio
async def test_priorities_are_strict_and_fifo_within_each_level():
    async with client(queue()) as (_, bus):
        for body, priority in [(b"none", None), (b"low", 0), (b"high", 31), (b"four", 4), (b"over", 200)]:
            await bus.publish("x", "k", Message(body, priority=priority))
        inbox = Inbox()
        await bus.consume("q", inbox, prefetch=1)
        got = []
        for _ in range(5):
            delivery = await inbox.one()
            got.append(delivery.body)
            await delivery.ack()
        assert got == [b"high", b"over", b"none", b"four", b"low"]


@pytest.mark.asyncio
async def test_requeued_message_is_delivered_first_regardless_of_priority():
    async with client(queue()) as (_, bus):
        inbox = Inbox()
        await bus.consume("q", inbox, prefetch=1)
        await bus.publish("x", "k", Message(b"low", priority=0))
        await bus.publish("x", "k", Message(b"high", priority=31))
        await (await inbox.one()).requeue()
        assert (await inbox.one()).body == b"low"


@pytest.mark.asyncio
async def test_full_queue_accepts_messages_again_at_80_percent():
    async with client(queue(Policy(max_length=10, overflow="reject-publish"))) as (_, bus):
        for _ in range(11):
            await bus.publish("x", "k", Message(b"1"))
        inbox = Inbox()
        consumer = await bus.consume("q", inbox, prefetch=2)
        with raises(QueueFull, "q"):
            await bus.publish("x", "k", Message(b"2"))
        await consumer.cancel()
        await bus.consume("q", inbox, prefetch=1)
        await bus.publish("x", "k", Message(b"3"))


@pytest.mark.asyncio
async def test_drop_head_drops_oldest_regardless_of_priority():
    async with client(queue(Policy(max_length=2, overflow="drop-head"))) as (_, bus):
        for priority in (0, 31, 15):
            await bus.publish("x", "k", Message(b"%d" % priority, priority=priority))
        inbox = Inbox()
        await bus.consume("q", inbox, prefetch=5)
        assert bodies(inbox.deliveries) == [b"31", b"15"]


@pytest.mark.asyncio
async def test_without_a_dead_letter_exchange_messages_are_lost():
    async with client(queue(Policy(delivery_limit=0))) as (broker, bus):
        inbox = Inbox()
        await bus.consume("q", inbox, prefetch=1)
        await bus.publish("x", "k", Message(b"1"))
        await (await inbox.one()).requeue()
        assert not inbox.deliveries
        assert broker.depths()["q"].ready == 0


@pytest.mark.asyncio
async def test_at_most_once_dead_lettering_ignores_target_queue_length_limit():
    dropping = Policy(max_length=1, overflow="drop-head", dead_letter_exchange="x", dead_letter_routing_key="full")
    topology = queue(dropping) + Topology(
        queues=(Queue("full", policy=Policy(max_length=0, overflow="reject-publish")),),
        bindings=(Binding("x", "full", "full"),),
    )
    async with client(topology) as (broker, bus):
        await bus.publish("x", "full", Message(b"fills it"))
        for _ in range(3):
            await bus.publish("x", "k", Message(b"1"))
        assert broker.depths()["full"].ready == 3
        inbox = Inbox()
        await bus.consume("full", inbox, prefetch=5)
        assert inbox.deliveries[1].death == Death("q", "maxlen")


@pytest.mark.asyncio
async def test_dead_letter_cycle_drops_message_unless_it_was_rejected():
    policy = Policy(delivery_limit=0, dead_letter_exchange="x")
    async with client(queue(policy)) as (broker, bus):
        inbox = Inbox()
        await bus.consume("q", inbox, prefetch=1)
        await bus.publish("x", "k", Message(b"1"))
        await (await inbox.one()).reject()
        await (await inbox.one()).reject()
        last = await inbox.one()
        assert last.death == Death("q", "rejected", 2)
        await last.requeue()
        assert not inbox.deliveries
        assert broker.depths()["q"].ready == 0


@pytest.mark.asyncio
async def test_full_queue_rejects_message_that_other_queues_accept():
    topology = queue() + Topology(
        queues=(Queue("full", policy=Policy(max_length=0, overflow="reject-publish")),),
        bindings=(Binding("x", "k", "full"),),
    )
    async with client(topology) as (broker, bus):
        await bus.publish("x", "k", Message(b"1"))
        with pytest.raises(QueueFull):
            await bus.publish("x", "k", Message(b"2"))
        assert {name: each.ready for name, each in broker.depths().items()} == {"q": 2, "full": 1}


@pytest.mark.parametrize(("pattern", "key", "fits"), [("#.#", "", True), ("*", "", False), ("a.*", "a.", True)])
def test_topic_patterns_match_the_expected_routing_keys(pattern, key, fits):
    assert topic_matches(pattern, key) is fits


def test_hostile_topic_key_does_not_take_exponential_time():
    assert not topic_matches(".".join(["#", "a"] * 30) + ".b", ".".join(["a"] * 100))


# -- rejected operations


@pytest.mark.asyncio
async def test_publishing_to_default_exchange_is_rejected():
    async with client(queue()) as (_, bus):
        with pytest.raises(AccessRefused):
            await bus.publish("", "q", Message(b"1"))


@pytest.mark.asyncio
async def test_error_names_missing_exchange():
    async with client(queue()) as (_, bus):
        with raises(Unroutable, "'y'"):
            await bus.publish("y", "k", Message(b"1"), mandatory=False)


@pytest.mark.asyncio
async def test_exclusive_queue_rejects_other_connections():
    async with client(queue()) as (broker, bus):
        other = MemoryBus(broker)
        await other.open()
        name = await bus.open_exclusive("", (("x", "mine"),))
        for attempt in (
            other.consume(name, Inbox(), prefetch=1),
            other.inspect(name),
            other.open_exclusive(name, ()),
        ):
            with pytest.raises(AccessRefused):
                await attempt


@pytest.mark.asyncio
async def test_client_with_same_name_cannot_use_exclusive_queue():
    async with client(queue()) as (broker, bus):
        name = await bus.open_exclusive("mine", (("x", "mine"),))
        twin = MemoryBus(broker, name=bus.name)
        await twin.open()
        with pytest.raises(AccessRefused):
            await twin.inspect(name)


@pytest.mark.asyncio
async def test_redeclaring_with_different_type_is_rejected():
    async with client(queue()) as (broker, _):
        for other in (
            Topology(exchanges=(Exchange("x", "fanout"),)),
            queue(kind="stream"),
            Topology(bindings=(Binding("y", "k", "q"),)),
            Topology(bindings=(Binding("x", "k", "nothing"),)),
        ):
            with pytest.raises(TopologyMismatch):
                broker.declare(other)


@pytest.mark.asyncio
async def test_consume_with_invalid_prefetch_or_offset_raises_value_error():
    async with client(queue()) as (_, bus):
        with pytest.raises(ValueError, match="prefetch"):
            await bus.consume("q", Inbox(), prefetch=0)
        with pytest.raises(ValueError, match="offset"):
            await bus.consume("q", Inbox(), prefetch=1, offset="first")


@pytest.mark.asyncio
async def test_stream_cannot_be_purged():
    async with client(queue(kind="stream")) as (_, bus):
        with pytest.raises(BusError, match="stream"):
            await bus.purge("q")


@pytest.mark.asyncio
async def test_broker_is_unavailable_outside_its_context():
    bus = MemoryBus(MemoryBroker())
    with pytest.raises(BusUnavailable, match="async with"):
        await bus.open()


# -- broker lifecycle


@pytest.mark.asyncio
async def test_error_in_context_body_propagates_unchanged():
    with pytest.raises(KeyError, match="mine"):
        async with MemoryBroker().running():
            raise KeyError("mine")


@pytest.mark.asyncio
async def test_exiting_broker_context_closes_all_connections():
    async with client(queue()) as (_, bus):
        reasons: list[str] = []
        await bus.consume("q", Inbox(), prefetch=1, on_lost=reasons.append)
    assert await bus.wait_lost() == reasons[0] == Mentions("stopped")


@pytest.mark.asyncio
async def test_publish_flood_does_not_starve_other_tasks():
    async with client(queue()) as (_, bus):
        turns = 0

        async def other() -> None:
            nonlocal turns
            while True:
                turns += 1
                await anyio.lowlevel.checkpoint()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(other)
            for _ in range(320):
                await bus.publish("x", "k", Message(b"1"))
            tasks.cancel_scope.cancel()
        assert turns >= 19


@pytest.mark.asyncio
async def test_handler_that_publishes_to_its_own_queue_is_not_called_recursively():
    async with client(queue()) as (broker, bus):
        depth, deepest, seen = 0, 0, 0

        def handler(_delivery) -> None:
            nonlocal depth, deepest, seen
            depth += 1
            seen += 1
            deepest = max(deepest, depth)
            if seen < 2000:
                broker.publish("x", "k", Message(b"1"), mandatory=True)
            depth -= 1

        await bus.consume("q", handler, prefetch=5000)
        await bus.publish("x", "k", Message(b"1"))
        assert (seen, deepest) == (2000, 1)


@pytest.mark.asyncio
async def test_depths_count_ready_unsettled_and_stalled_messages():
    policy = Policy(overflow="reject-publish", dead_letter_exchange="gone", dead_letter_strategy="at-least-once")
    async with client(queue(policy)) as (broker, bus):
        inbox = Inbox()
        for _ in range(4):
            await bus.publish("x", "k", Message(b"1"))
        await bus.consume("q", inbox, prefetch=2)
        await inbox.deliveries[0].reject()
        depth = broker.depths()["q"]
        assert (depth.ready, depth.unsettled, depth.stalled, depth.consumers) == (1, 2, 1, 1)


@pytest.mark.asyncio
async def test_undeliverable_dead_letters_do_not_cause_busy_loop():
    policy = Policy(
        message_ttl_ms=1, overflow="reject-publish", dead_letter_exchange="gone", dead_letter_strategy="at-least-once"
    )
    async with client(queue(policy), dead_letter_retry_s=600) as (broker, bus):
        for _ in range(3_100):  # 1,000 are in flight, 2,000 wait for them, and the others stay in the queue
            await bus.publish("x", "k", Message(b"1"))
        with anyio.fail_after(10):
            is_quiet = False
            while not is_quiet:
                with anyio.move_on_after(0.1) as wait:
                    await broker.next_change().wait()
                is_quiet = wait.cancelled_caught
        assert (broker.depths()["q"].stalled, broker.depths()["q"].ready) == (3_000, 100)


@pytest.mark.asyncio
async def test_delivery_history_omits_delay_queue():
    leads_on = Policy(message_ttl_ms=1, dead_letter_exchange="")
    topology = Topology(
        exchanges=(Exchange("retry.1", "fanout"),),
        queues=(
            Queue("retry.1", policy=leads_on),
            Queue(due_queue("tasks.q"), policy=replace(leads_on, dead_letter_routing_key="tasks.q")),
            Queue("tasks.q"),
        ),
        bindings=(Binding("retry.1", "", "retry.1"),),
    )
    async with client(topology) as (_, bus):
        inbox = Inbox()
        await bus.consume("tasks.q", inbox, prefetch=1)
        await bus.publish("retry.1", due_queue("tasks.q"), Message(b"1"))
        assert (await inbox.one()).death == Death("retry.1", "expired")


@pytest.mark.asyncio
async def test_new_binding_applies_to_previously_used_routing_keys():
    async with client(queue()) as (broker, bus):
        await bus.publish("x", "k", Message(b"1"))
        broker.declare(Topology(queues=(Queue("late"),), bindings=(Binding("x", "k", "late"),)))
        await bus.publish("x", "k", Message(b"2"))
        assert {name: each.ready for name, each in broker.depths().items()} == {"q": 2, "late": 1}


@pytest.mark.asyncio
async def test_cancelled_consumer_is_not_notified_of_lost_connection():
    async with client(queue()) as (broker, bus):
        reasons: list[str] = []
        await (await bus.consume("q", Inbox(), prefetch=1, on_lost=reasons.append)).cancel()
        broker.kill_connection(bus.name)
        assert reasons == []


@pytest.mark.asyncio
async def test_stream_removes_its_oldest_messages_at_its_size_limit():
    async with client(queue(Policy(max_bytes=30), "stream")) as (broker, bus):
        for number in range(10):
            await bus.publish("x", "k", Message(b"%010d" % number))
        assert [int(each.body) for each in broker.read("q")] == [6, 7, 8, 9]
