"""The blocking event bus, on both the embedded broker and RabbitMQ."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from fogactors import RetryPolicy
from fogactors.contrib.compat.blocking import Event, EventBus, correlated, correlation_id
from fogactors.errors import BusUnavailable, ConfigError, MessageTooLarge, TopologyMismatch, UsageError, WireError
from fogactors.util.timings import Timings
from fogactors.wire import Policy, Queue
from tests.support.errors import raises
from tests.support.polling import eventually_sync

from .conftest import BlockingBackend
from .support import Heard, Worker, assert_one_line, word


@contextmanager
def bus_at(backend: BlockingBackend, source: str = "shop", **options: Any) -> Iterator[EventBus]:
    with EventBus(backend.url, source, **options) as bus:
        yield bus


def test_bus_connects_delivers_published_event_and_disconnects(backend: BlockingBackend):
    s, heard = word(), Heard()
    bus = EventBus(backend.url, source="fabrication-service")
    bus.connect()
    bus.connect()  # Connecting twice is harmless.
    bus.subscribe(f"{s}.print.#", heard.add)
    told = bus.publish(f"{s}.print.started", {"job_id": "print_123"})
    (event,) = heard.wait(1)
    assert (event.event_type, event.source, event.data) == (
        f"{s}.print.started",
        "fabrication-service",
        {"job_id": "print_123"},
    )
    assert (event.event_id, event.timestamp, event.attempt) == (told.event_id, told.timestamp, 1)
    assert bus.is_connected
    bus.disconnect()
    bus.disconnect()  # Disconnecting twice is harmless.
    assert not bus.is_connected
    bus.connect()  # The bus can reconnect.
    assert bus.publish(f"{s}.print.ended").data is None
    bus.disconnect()


def test_group_queue_is_durable_until_forgotten(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()
        bus.subscribe(f"{s}.#", heard.add, group="audit").unsubscribe()
        bus.publish(f"{s}.one", 1)
        subscription = bus.subscribe(f"{s}.#", heard.add, group="audit")
        heard.wait(1)
        assert (subscription.queue, subscription.group, subscription.pattern) == (
            f"events.audit.{s}.#",
            "audit",
            f"{s}.#",
        )
        bus.unsubscribe(subscription, forget=True)
        bus.unsubscribe(subscription, forget=True)  # The queue is already deleted.
        bus.publish(f"{s}.two", 2)
        bus.subscribe(f"{s}.#", heard.add, group="audit")
        bus.publish(f"{s}.three", 3)
        heard.wait(2)
        assert [event.data for event in heard.all] == [1, 3]
        assert bus._subscriptions[-1].stats.handled <= 1


def test_predeclared_queue_is_consumed_without_modification(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()
        queue = f"{s}.events"
        bus.declare_queue(queue, durable=True, pattern=f"{s}.print.#")
        bus.publish(f"{s}.model.made", 0)
        bus.publish(f"{s}.print.started", 1)
        subscription = bus.subscribe("#", heard.add, queue=queue)
        heard.wait(1)
        subscription.unsubscribe(forget=True)  # The subscription does not own the queue.
        bus.publish(f"{s}.print.ended", 2)
        bus.subscribe("#", heard.add, queue=queue)
        assert [event.data for event in heard.wait(2)] == [1, 2]
        with pytest.raises(ConfigError, match="durable=True"):
            bus.declare_queue(queue, durable=False)


def test_stop_makes_start_consuming_return_after_running_handlers_finish(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard, entered, go = word(), Heard(), threading.Event(), threading.Event()

        def blocks(event: Event[Any]) -> None:
            entered.set()
            assert go.wait(10)
            heard.add(event.data)

        bus.subscribe(f"{s}.#", blocks, group="audit")
        bus.publish(f"{s}.one", 1)
        assert entered.wait(10)
        consuming = Worker(bus.start_consuming)
        bus.stop()  # This works even if start_consuming() has not started yet.
        eventually_sync(lambda: bool(bus._waits) or not consuming.is_alive(), "it waits")
        bus.stop()
        assert heard.all == []
        go.set()
        consuming.end()
        assert heard.all == [1]
        bus.publish(f"{s}.two", 2)  # The bus is still connected, but has no consumer.
        with raises(UsageError, "subscribe()"):
            bus.start_consuming()
        bus.subscribe(f"{s}.#", heard.add, group="audit")
        assert heard.wait(2)[1].data == 2


@pytest.mark.slow_on_servers
@pytest.mark.parametrize("how", ["start_consuming", "disconnect"])
def test_all_subscriptions_stop_concurrently(backend: BlockingBackend, how: str):
    s, heard, go = word(), Heard(), threading.Event()

    async def shorten_drain(inner: Any) -> None:
        inner.session.timings = Timings(event_drain_s=2.0)

    def blocks(event: Event[Any]) -> None:
        heard.add(event.data)
        go.wait(30)

    with bus_at(backend, "other") as other, bus_at(backend) as bus:
        bus.run_in_loop(shorten_drain)
        try:
            for number in range(4):
                bus.subscribe(f"{s}.{number}", blocks, group="a")
                other.publish(f"{s}.{number}", number)
            heard.wait(4)
            began = time.monotonic()
            if how == "disconnect":
                bus.disconnect()
            else:
                bus.stop()
                bus.start_consuming()
            assert time.monotonic() - began < 6
        finally:
            go.set()
        for number in range(4):
            other.publish(f"{s}.{number}", number + 4)
        again = Heard()
        for number in range(4):
            other.subscribe(f"{s}.{number}", again.add, group="a")
        again.wait(8)  # Unsettled events were requeued, and the old subscriptions consumed no more.
        assert sorted(heard.all) == [0, 1, 2, 3]


def test_start_consuming_returns_immediately_if_stop_was_already_called(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()
        bus.subscribe(f"{s}.#", lambda event: (bus.stop(), heard.add(event)))
        bus.publish(f"{s}.one")
        heard.wait(1)
        bus.start_consuming()  # This returns immediately.


def test_handler_can_publish_during_disconnect(backend: BlockingBackend):
    s, heard, entered, go = word(), Heard(), threading.Event(), threading.Event()
    with bus_at(backend, "audit") as audit:
        audit.subscribe(f"{s}.two", heard.add)
        bus = EventBus(backend.url, "shop")
        bus.connect()

        def handle(event: Event[Any]) -> None:
            entered.set()
            assert go.wait(10)
            bus.publish(f"{s}.two", event.data)

        bus.subscribe(f"{s}.one", handle, group="shop")
        bus.publish(f"{s}.one", 7)
        assert entered.wait(10)
        leaving = Worker(bus.disconnect)
        eventually_sync(lambda: bus._held is not None and bus._held.is_closing, "it is being disconnected")
        go.set()
        leaving.end()
        assert heard.wait(1)[0].data == 7
        with raises(UsageError, "connect()"):
            bus.publish(f"{s}.two")


def test_handler_can_stop_and_publish_but_not_disconnect(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()

        def handle(event: Event[Any]) -> None:
            for call in (bus.disconnect, bus.start_consuming):
                with raises(UsageError, code="deadlock"):
                    call()
            heard.add((event.data, correlation_id(), bus.publish(f"{s}.told", event.data).causation_id))
            bus.stop()

        bus.subscribe(f"{s}.asked", handle, group="audit")
        consuming = Worker(bus.start_consuming)
        eventually_sync(lambda: bool(bus._waits), "it waits")
        with correlated("request-7"):
            told = bus.publish(f"{s}.asked", 1)
        consuming.end()
        assert heard.all == [(1, "request-7", told.event_id)]


def test_several_threads_publish_concurrently(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()
        bus.subscribe(f"{s}.#", heard.add, group="audit", concurrency=4)

        def publish(thread: int) -> None:
            for number in range(25):
                bus.publish(f"{s}.{thread}", (thread, number))

        for thread in [Worker(publish, number) for number in range(8)]:
            thread.end()
        heard.wait(200)
        assert sorted(tuple(event.data) for event in heard.all) == [(t, n) for t in range(8) for n in range(25)]


@dataclass
class Started:
    job_id: str
    layers: int = 0


def test_data_is_converted_to_annotated_type(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()

        def on_started(event: Event[Started]) -> None:
            heard.add(event.data)

        bus.subscribe(f"{s}.one", on_started)
        bus.subscribe(f"{s}.two", lambda event: heard.add(event.data), data_type=Started)
        bus.publish(f"{s}.one", Started("print_123", 7))
        heard.wait(1)
        bus.publish(f"{s}.two", {"job_id": "print_124"})
        assert heard.wait(2) == [Started("print_123", 7), Started("print_124")]


def test_failing_event_is_retried_without_blocking_others(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()

        def fails(event: Event[Any]) -> None:
            heard.add((event.data, event.attempt))
            if event.data == "bad":
                raise ValueError("no luck")
            if event.data == "exit":
                raise SystemExit("not the end of the program")

        retry = RetryPolicy(attempts=2, first_s=1.0, jitter=False)
        subscription = bus.subscribe(f"{s}.#", fails, group="a", retry=retry)
        for data in ("bad", "exit", "good"):
            bus.publish(f"{s}.one", data)
        heard.wait(4)
        eventually_sync(lambda: subscription.stats.dead_lettered == 2, "two are given up")
        assert heard.all[:3] == [("bad", 1), ("exit", 1), ("good", 1)]
        assert set(heard.all[3:]) <= {("bad", 2), ("exit", 2)}
        assert (subscription.stats.handled, subscription.stats.retried) == (1, 1)


def test_events_dropped_by_a_slow_group_are_counted(backend: BlockingBackend):
    with bus_at(backend, max_length=20, depth_poll_s=0.05) as bus:
        s, heard, go = word(), Heard(), threading.Event()

        def slow(event: Event[int]) -> None:
            assert go.wait(20)
            heard.add(event.data)

        backend.limit(Queue(f"events.slow.{s}.#", policy=Policy(max_length=20, overflow="drop-head")))
        subscription = bus.subscribe(f"{s}.#", slow, group="slow", prefetch=1)
        for number in range(100):
            bus.publish(f"{s}.one", number)
        eventually_sync(lambda: subscription.stats.full > 0, "it is counted")
        go.set()
        heard.wait(20)
        eventually_sync(lambda: heard.all[-1] == 99, "the newest is there")
        assert len(heard.all) < 60


def test_invalid_publish_raises_one_line_error(backend: BlockingBackend):
    with bus_at(backend, max_body=1000) as bus:
        for event_type, data, kind in (
            ("not a type", 1, ConfigError),
            ("a.b", object(), WireError),
            ("a.b", "x" * 2000, MessageTooLarge),
        ):
            with pytest.raises(kind) as raised:
                bus.publish(event_type, data)
            assert_one_line(raised.value)


def test_publish_accepts_pika_properties():
    with EventBus(f"memory://{word()}", "shop") as bus:
        pika = SimpleNamespace(delivery_mode=2, correlation_id="request-7")
        assert bus.publish("a.b", properties=pika).correlation_id == "request-7"
        assert bus.publish("a.b", correlation_id="mine", properties=pika).correlation_id == "mine"
        with raises(ConfigError, "delivery_mode", 2):
            bus.publish("a.b", properties=SimpleNamespace(delivery_mode=1, correlation_id=None))


def test_invalid_usage_is_rejected_immediately():
    async def handle(event: Event[Any]) -> None: ...

    class Handler:
        async def __call__(self, event: Event[Any]) -> None: ...

    with EventBus(f"memory://{word()}", "shop") as bus:
        for each in (handle, Handler()):
            with raises(ConfigError, "async"):
                bus.subscribe("#", each)
        with raises(ConfigError, "lambda"):
            bus.subscribe("#", lambda: None)  # pyright: ignore
    with pytest.raises(ConfigError, match="dedup_window_s"):
        EventBus(dedup_window_s=-1)
    with raises(ConfigError, "amqp://"):
        EventBus("http://localhost").connect()
    with pytest.raises(TopologyMismatch, match="topology apply"):
        EventBus(f"memory://{word()}", exchange="kitty.events").connect()
    bus = EventBus("memory://", "shop")
    assert bus.source == "shop"
    assert EventBus("memory://").source  # The default is the program name.


# -- broker failures


def test_publishing_and_handling_continue_after_a_lost_connection(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()
        bus.subscribe(f"{s}.#", heard.add, group="audit")

        def publish(number: int) -> bool:
            try:
                bus.publish(f"{s}.one", number, event_id=f"{s}-{number}")
            except BusUnavailable as error:  # The publish was in flight when the connection was lost.
                assert_one_line(error)
                return False
            return True

        for number in range(4):
            eventually_sync(partial(publish, number), "it is published")
            # An event that was unacknowledged when the connection was cut is redelivered, so do not count events.
            eventually_sync(lambda n=number: n in [event.data for event in heard.all], "the event is handled")
            backend.cut()
        assert {event.data for event in heard.all} == {0, 1, 2, 3}


def test_publish_times_out_during_outage_and_succeeds_afterward(backend: BlockingBackend):
    with bus_at(backend) as bus:
        s, heard = word(), Heard()
        bus.subscribe(f"{s}.#", heard.add, group="audit")
        backend.down()

        def is_down() -> bool:
            try:
                bus.publish(f"{s}.probe", timeout=0.2)
            except BusUnavailable as error:
                assert_one_line(error)
                return True
            return False

        eventually_sync(is_down, "a publish fails")
        late = Worker(lambda: bus.publish(f"{s}.late", "late"))
        backend.up()
        late.end()
        eventually_sync(lambda: "late" in [event.data for event in heard.all], "what was published is heard")


def test_stop_and_disconnect_return_promptly_during_outage(backend: BlockingBackend):
    bus = EventBus(backend.url, "shop")
    bus.connect()
    bus.subscribe(f"{word()}.#", print, group="audit")
    consuming = Worker(bus.start_consuming)
    eventually_sync(lambda: bool(bus._waits), "it waits")
    backend.down()
    try:
        bus.stop()
        consuming.end()
        bus.disconnect()
    finally:
        backend.up()
