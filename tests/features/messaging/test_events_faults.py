"""Event bus failures, on both the embedded broker and RabbitMQ."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import anyio
import pytest

from fogactors import Retry, RetryPolicy, Skip
from fogactors.bus import Delivery, Message
from fogactors.core import ActorExited, ActorStarted, ActorSystem, Events
from fogactors.errors import BusUnavailable
from fogactors.features.deadletters.replay import replay_of
from fogactors.features.messaging import Event, EventBus, embedded_broker
from fogactors.telemetry import EventGroupFull, MessageDeadLettered, MessageRetried
from fogactors.testing import EventRecorder
from fogactors.wire import Binding, Policy, Queue, Topology, decode
from fogactors.wire.messages import DeadLetter
from fogactors.wire.topology import DLQ, EVENTS
from tests.panics import PanicException
from tests.support.backend import Backend, OpenBackend
from tests.support.errors import Mentions
from tests.support.polling import eventually

from .support import Got, word

pytestmark = pytest.mark.virtual_time

TWICE = RetryPolicy(attempts=2, first_s=1.0, jitter=False)


@asynccontextmanager
async def bus_at(
    backend: Backend, source: str = "shop", **options: Any
) -> AsyncIterator[tuple[EventBus, EventRecorder]]:
    events = Events()
    async with EventBus(backend.url, source=source, events=events, **options) as bus:
        yield bus, EventRecorder(events)


async def letters(bus: EventBus, count: int, of: str) -> list[DeadLetter]:
    """Return `count` dead letters of this test. They remain in `dlq` because no reaper is running."""
    found: dict[str, DeadLetter] = {}

    def take(delivery: Delivery) -> None:
        letter = decode(delivery.body, DeadLetter)
        if of in letter.id:
            found[letter.id] = letter

    consumer = await bus.session.bus.consume(DLQ, take, prefetch=1000)
    await eventually(lambda: len(found) >= count, f"{count} dead letters")
    await consumer.close()
    return sorted(found.values(), key=lambda letter: letter.id)


# -- handlers that fail


@pytest.mark.slow_on_servers
@pytest.mark.asyncio
async def test_failing_event_is_retried_then_dead_lettered_without_blocking_others(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s, got, other = word(), Got(), Got()

        async def fails(event: Event[Any]) -> None:
            got.add((event.data, event.attempt))
            if event.data == "bad":
                raise ValueError("no luck")

        subscription = await bus.subscribe(f"{s}.#", fails, group="a", retry=TWICE)
        await bus.subscribe(f"{s}.#", other.hear, group="b")
        bad = await bus.publish(f"{s}.one", "bad")
        for number in range(5):
            await bus.publish(f"{s}.one", number)
        await recorder.wait_for(MessageDeadLettered, kind="event", message_id=bad.event_id, timeout=15)
        assert got.all == [("bad", 1), *((number, 1) for number in range(5)), ("bad", 2)]
        retried = recorder.of(MessageRetried)[0]
        assert (retried.attempt, retried.delay_s, retried.error) == (1, 1, "ValueError: no luck")
        (letter,) = await letters(bus, 1, subscription.queue)
        assert (letter.reason, letter.attempts, letter.origin, letter.name) == (
            "failed",
            2,
            f"events.a.{s}.#",
            f"{s}.one",
        )
        assert letter.error is not None
        assert (letter.error.type, letter.error.message) == ("ValueError", "no luck")
        assert "fails" in (letter.error.traceback or "")
        assert letter.correlation_id == bad.correlation_id
        stats = subscription.stats
        assert (stats.handled, stats.retried, stats.dead_lettered) == (5, 1, 1)
        assert len(other.all) == 6


@pytest.mark.asyncio
async def test_replayed_dead_letter_returns_to_group_with_attempts_reset(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, _):
        s, got, other, broken = word(), Got(), Got(), True

        async def handle(event: Event[Any]) -> None:
            if broken:
                raise ValueError("no luck")
            got.add(event)

        subscription = await bus.subscribe(f"{s}.#", handle, group="a", retry=RetryPolicy(attempts=1))
        await bus.subscribe(f"{s}.#", other.hear, group="b")
        told = await bus.publish(f"{s}.one", 7)
        (letter,) = await letters(bus, 1, subscription.queue)
        broken = False
        replay = replay_of(letter)
        await bus.session.bus.publish(replay.exchange, replay.key, replay.message)
        (event,) = await got.wait(1)
        assert (event.event_id, event.data, event.attempt) == (told.event_id, 7, 1)
        assert len(other.all) == 1


@pytest.mark.asyncio
async def test_handler_controls_whether_and_when_event_is_retried(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s, got = word(), Got()

        async def handle(event: Event[str]) -> None:
            got.add((event.data, event.attempt))
            match event.data:
                case "skip":
                    raise Skip
                case "later" if event.attempt == 1:
                    raise Retry(delay_s=2)
                case "hopeless":
                    raise PermissionError("never")
                case _:
                    pass

        policy = RetryPolicy(attempts=3, never_on=(PermissionError,))
        subscription = await bus.subscribe(f"{s}.#", handle, group="a", retry=policy)
        for data in ("skip", "later", "hopeless"):
            await bus.publish(f"{s}.one", data)
        await got.wait(4)
        assert got.all == [("skip", 1), ("later", 1), ("hopeless", 1), ("later", 2)]
        assert [each.error for each in recorder.of(MessageDeadLettered)] == ["PermissionError: never"]
        await eventually(lambda: subscription.stats.handled == 2, "two are done")


@pytest.mark.asyncio
async def test_handler_timeout_counts_as_failure(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s, ended = word(), anyio.Event()

        async def hangs(event: Event[Any]) -> None:
            try:
                await anyio.sleep_forever()
            finally:
                ended.set()

        await bus.subscribe(f"{s}.#", hangs, group="a", time_limit=0.1, retry=RetryPolicy(attempts=1))
        await bus.publish(f"{s}.one")
        dead = await recorder.wait_for(MessageDeadLettered, timeout=15)
        assert dead.reason == "time_limit"
        assert dead.error == Mentions("hangs", 0.1)
        assert ended.is_set()


@pytest.mark.asyncio
async def test_handler_cancellation_exit_or_panic_counts_as_failure(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s, got = word(), Got()

        async def handle(event: Event[Any]) -> None:
            if event.data == "stray":
                raise anyio.get_cancelled_exc_class()
            if event.data == "exit":
                sys.exit("bye")
            if event.data == "panic":
                raise PanicException("unwrap")
            got.add(event)

        await bus.subscribe(f"{s}.#", handle, group="a", retry=RetryPolicy(attempts=1))
        await bus.publish(f"{s}.one", "stray")
        await bus.publish(f"{s}.one", "exit")
        await bus.publish(f"{s}.one", "panic")
        await bus.publish(f"{s}.one", "good")
        await got.wait(1)
        stray, left, panicked = recorder.of(MessageDeadLettered)
        assert "StrayCancellation" in stray.error
        assert left.error == "SystemExit: bye"
        assert panicked.error == "PanicException: unwrap"


@pytest.mark.asyncio
async def test_unreadable_event_is_dead_lettered_immediately(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend, unknown_for_s=0) as (bus, recorder):
        s, got = word(), Got()
        numbers = await bus.subscribe(f"{s}.#", got.hear, group="numbers", data_type=int)
        texts = await bus.subscribe(f"{s}.#", got.hear, group="texts", data_type=str)
        await bus.session.bus.publish(EVENTS, f"{s}.one", Message(b"\x00 no event", message_id=f"{s}-m"))
        await bus.publish(f"{s}.one", "text", event_id=f"{s}-e")
        await bus.publish(f"{s}.one", 7, event_id=f"{s}-n")
        await got.wait(2)
        await recorder.wait_for(MessageDeadLettered, count=4, timeout=15)
        found = await letters(bus, 4, s)
        assert {(each.id, each.reason) for each in found} == {
            (f"{s}-m@{numbers.queue}", "malformed"),
            (f"{s}-m@{texts.queue}", "malformed"),
            (f"{s}-e@{numbers.queue}", "bad_arguments"),
            (f"{s}-n@{texts.queue}", "bad_arguments"),
        }
        assert {each.body for each in found if each.reason == "malformed"} == {b"\x00 no event"}
        assert sorted(str(event.data) for event in got.all) == ["7", "text"]


@pytest.mark.asyncio
async def test_event_without_group_is_retried_locally_then_dropped(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s, got = word(), Got()

        async def handle(event: Event[Any]) -> None:
            got.add((event.data, event.attempt))
            if event.data == "bad":
                # The retry delay must not start before the second event has arrived.
                await eventually(lambda: bus.session.bus.stats.delivered == 2, "both events are delivered")
                raise ValueError("no luck")

        policy = RetryPolicy(attempts=2, first_s=0.1, jitter=False)
        subscription = await bus.subscribe(f"{s}.#", handle, retry=policy)
        await bus.publish(f"{s}.one", "bad")
        await bus.publish(f"{s}.one", "good")
        dead = await recorder.wait_for(MessageDeadLettered, timeout=15)
        assert (dead.kept, dead.reason) == (False, "failed")
        assert got.all == [("bad", 1), ("good", 1), ("bad", 2)]
        assert (subscription.stats.abandoned, subscription.stats.dead_lettered) == (1, 0)
        assert bus.session.bus.stats.stale_settles == 0


@pytest.mark.asyncio
async def test_unsubscribe_with_forget_waits_for_retries(open_backend: OpenBackend):
    """A retry for a deleted queue would be stuck in the retry ladder, which all retries share."""
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s = word()

        async def fails(event: Event[Any]) -> None:
            raise ValueError("no luck")

        subscription = await bus.subscribe(f"{s}.#", fails, group="a", retry=TWICE)
        await bus.publish(f"{s}.one")
        await recorder.wait_for(MessageRetried, timeout=15)
        await subscription.unsubscribe(forget=True)
        got = Got()
        await bus.subscribe(f"{s}.#", got.hear, group="a")
        await bus.publish(f"{s}.two")
        await got.wait(1)
        assert [event.event_type for event in got.all] == [f"{s}.two"]


@pytest.mark.asyncio
async def test_rejected_retry_is_republished_without_calling_handler():
    url = f"memory://{word()}"
    refusing = embedded_broker(url).faults
    async with EventBus(url, source="shop", events=Events()) as bus:
        got = Got()

        async def fails(event: Event[Any]) -> None:
            got.add(event.attempt)
            raise ValueError("no luck")

        refusing.reject("retry.1", times=3)
        refusing.reject("dlx", times=3)
        subscription = await bus.subscribe("shop.#", fails, group="a", retry=TWICE)
        await bus.publish("shop.order.paid")
        await eventually(lambda: subscription.stats.dead_lettered == 1, "it is given up")
        assert got.all == [1, 2]
        assert (await bus.session.bus.inspect(DLQ)).ready == 1
        assert (await bus.session.bus.inspect(subscription.queue)).ready == 0


# -- the connection


@pytest.mark.slow_on_servers
@pytest.mark.asyncio
async def test_no_confirmed_event_is_lost_while_connections_break(open_backend: OpenBackend):
    async with (
        open_backend() as backend,
        bus_at(backend, "audit") as (bus, recorder),
        bus_at(backend) as (publisher, _),
    ):
        s, seen = word(), set[int]()

        async def handle(event: Event[int]) -> None:
            seen.add(event.data)

        await bus.subscribe(f"{s}.#", handle, group="a", concurrency=3)
        path = f"audit/events.a.{s}.#/events.a.{s}.#"
        published = set[int]()
        for cut in range(3):
            await recorder.wait_for(ActorStarted, path=path, count=cut + 1, timeout=15)
            for number in range(100 * cut, 100 * cut + 100):
                if number % 100 == 50:
                    backend.cut()
                try:
                    await publisher.publish(f"{s}.one", number, event_id=f"{s}-{number}")
                except BusUnavailable:  # The event may have arrived. Retry it, since groups drop duplicates.
                    await publisher.publish(f"{s}.one", number, event_id=f"{s}-{number}")
                published.add(number)
        await eventually(lambda: seen >= published, "all are handled")


@pytest.mark.asyncio
async def test_publish_without_broker_times_out_and_can_be_retried(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend, "audit") as (bus, _):
        s, got = word(), Got()
        await bus.subscribe(f"{s}.#", got.hear, group="a")
        backend.down()
        await eventually(lambda: not bus.session.bus.is_open, "the connection is lost")
        with pytest.raises(BusUnavailable):
            await bus.publish(f"{s}.one", event_id=f"{s}-1", timeout=0.1)
        backend.up()
        await bus.publish(f"{s}.one", event_id=f"{s}-1")
        await got.wait(1)


@pytest.mark.slow_on_servers
@pytest.mark.asyncio
async def test_event_that_crashes_process_is_dead_lettered_and_others_are_handled(open_backend: OpenBackend):
    """Simulate a process crash by dropping the connection and replacing the event bus."""
    async with open_backend() as backend, bus_at(backend, "publisher") as (publisher, _):
        s, got, dead = word(), Got(), []

        async def handle(event: Event[Any]) -> None:
            if event.data == "poison":
                process.cancel()
                backend.cut()
                await anyio.sleep_forever()
            got.add(event.data)

        async with bus_at(backend) as (bus, _):
            queue = (await bus.subscribe(f"{s}.#", handle, group="a")).queue
        for data in ("poison", 1, 2, 3):
            await publisher.publish(f"{s}.one", data, event_id=f"{s}-{data}")
        for _ in range(11):
            async with bus_at(backend) as (bus, recorder):
                with anyio.CancelScope() as process:
                    await bus.subscribe(f"{s}.#", handle, group="a", time_limit=30)
                    dead.append(await recorder.wait_for(MessageDeadLettered, timeout=60))
                    await eventually(lambda: set(got.all) == {1, 2, 3}, "the others are handled")
                    await letters(bus, 1, queue)
                    assert recorder.of(MessageDeadLettered) == dead
                    break
        assert [(each.message_id, each.reason) for each in dead] == [(f"{s}-poison", "worker_lost")]
        assert "10 times" in dead[0].error


@pytest.mark.asyncio
async def test_lost_connections_do_not_dead_letter_an_event(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s, got, published, cuts = word(), Got(), anyio.Event(), []

        async def handle(event: Event[Any]) -> None:
            await published.wait()
            if len(cuts) < 12:
                cuts.append(backend.cut())
                await anyio.sleep_forever()
            got.add(event.data)

        await bus.subscribe(f"{s}.#", handle, group="a", time_limit=30)
        await bus.publish(f"{s}.one", 1)
        published.set()
        await eventually(lambda: got.all or recorder.of(MessageDeadLettered), "the event is settled", timeout=60)
        assert got.all == [1]


@pytest.mark.expensive
@pytest.mark.asyncio
@pytest.mark.virtual_time
async def test_event_that_always_causes_a_disconnect_is_dead_lettered():
    events, url = Events(), f"memory://{word()}"
    async with EventBus(url, source="shop", events=events) as bus:
        recorder = EventRecorder(events)

        async def handle(event: Event[Any]) -> None:
            await anyio.sleep(1)
            embedded_broker(url).faults.drop_connections()
            await anyio.sleep_forever()

        await bus.subscribe("a.#", handle, group="a")
        await bus.publish("a.one")
        await recorder.wait_for(MessageDeadLettered, reason="worker_lost", timeout=3600)


@pytest.mark.asyncio
async def test_deleted_queue_is_redeclared(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder), bus_at(backend, "other") as (other, _):
        s, got = word(), Got()
        subscription = await bus.subscribe(f"{s}.#", got.hear, group="a")
        await other.session.bus.delete(subscription.queue)
        path = f"shop/{subscription.queue}/{subscription.queue}"
        await recorder.wait_for(ActorStarted, path=path, count=2, timeout=15)
        assert str(recorder.of(ActorExited, path)[0].exit) == Mentions("consumer")
        await other.publish(f"{s}.one")
        await got.wait(1)


async def declared(bus: EventBus, topology: Topology) -> bool:
    try:
        await bus.session.bus.declare(topology)
    except BusUnavailable:
        return False
    return True


@pytest.mark.asyncio
async def test_missing_queue_does_not_block_other_subscriptions_from_reconnecting(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend) as (bus, recorder):
        s, mine, group, live = word(), Got(), Got(), Got()
        topology = Topology(queues=(Queue(s),), bindings=(Binding(EVENTS, f"{s}.#", s),))
        await bus.session.bus.declare(topology)
        subscriptions = [
            await bus.subscribe("#", mine.hear, queue=s),
            await bus.subscribe(f"{s}.#", group.hear, group="a"),
            await bus.subscribe(f"{s}.#", live.hear),
        ]
        first, *others = [f"shop/{each.id}/{each.id}" for each in subscriptions]
        with suppress(BusUnavailable):  # RabbitMQ closes a connection that accesses a queue during its deletion.
            await bus.session.bus.delete(s)
        backend.cut()
        for path in others:
            await recorder.wait_for(ActorStarted, path=path, count=2, timeout=15)
        await bus.publish(f"{s}.one")
        await group.wait(1)
        await live.wait(1)
        with anyio.fail_after(15):
            # RabbitMQ 4.0 may close a connection with INTERNAL_ERROR if it consumes from a queue being created.
            while not await declared(bus, topology):  # noqa: ASYNC110
                await anyio.sleep(0.1)
        await recorder.wait_for(ActorStarted, path=first, count=2, timeout=15)
        await bus.publish(f"{s}.two")
        await mine.wait(1)


@pytest.mark.asyncio
async def test_close_finishes_running_handlers_and_requeues_other_events(open_backend: OpenBackend):
    async with open_backend() as backend:
        s, got, began, go = word(), Got(), anyio.Event(), anyio.Event()
        opened = list[EventBus]()

        async def slow(event: Event[Any]) -> None:
            began.set()
            await go.wait()
            await opened[0].publish(f"{s[::-1]}.done")  # The connection is still open.
            got.add(event.data)

        async def leave() -> None:
            async with bus_at(backend) as (bus, _):
                opened.append(bus)
                actors = bus.session.actors
                await bus.subscribe(f"{s}.#", slow, group="a")
                for number in range(3):
                    await bus.publish(f"{s}.one", number)
                await began.wait()
                tasks.start_soon(let_go, actors)

        async def let_go(actors: ActorSystem) -> None:
            def is_stopping() -> bool:
                return any(leaf.state == "stopping" for root in actors.tree() for leaf in root.children[1].children)

            await eventually(is_stopping, "it takes no more")
            go.set()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(leave)
        assert got.all == [0]
        async with bus_at(backend) as (bus, _):
            await bus.subscribe(f"{s}.#", got.hear, group="a")
            await got.wait(3)
        assert [each if isinstance(each, int) else each.data for each in got.all] == [0, 1, 2]


# -- slow groups


@pytest.mark.asyncio
async def test_slow_group_drops_oldest_events_without_blocking_publishers(open_backend: OpenBackend):
    async with open_backend() as backend, bus_at(backend, max_length=20, depth_poll_s=0.05) as (bus, recorder):
        s, got, go = word(), Got(), anyio.Event()

        async def slow(event: Event[int]) -> None:
            await go.wait()
            got.add(event.data)

        await backend.limit(Queue(f"events.slow.{s}.#", policy=Policy(max_length=20, overflow="drop-head")))
        subscription = await bus.subscribe(f"{s}.#", slow, group="slow", prefetch=1)
        for number in range(200):
            await bus.publish(f"{s}.one", number)
        full = await recorder.wait_for(EventGroupFull, timeout=15)
        assert full.ready >= 20
        assert subscription.stats.full >= 1
        go.set()
        await eventually(lambda: bool(got.all) and got.all[-1] == 199, "the newest is handled")
        assert len(got.all) < 60
        assert got.all == sorted(got.all)


# -- logging


@pytest.mark.asyncio
async def test_handler_failures_are_logged_by_default(open_backend: OpenBackend, caplog: pytest.LogCaptureFixture):
    async with open_backend() as backend, EventBus(backend.url, source="shop") as bus:
        s = word()

        async def fails(event: Event[Any]) -> None:
            raise ValueError("no luck")

        await bus.subscribe(f"{s}.#", fails, group="a", retry=RetryPolicy(attempts=1))
        await bus.publish(f"{s}.one")
        await eventually(lambda: "no luck" in caplog.text, "the failure is logged")
