"""The blocking API when RabbitMQ is down, restarts or denies access, both in-process and in subprocesses."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import anyio
import pytest

import fogactors.bus.amqp
from fogactors.contrib.compat.blocking import Event, EventBus, RPCClient, RPCServer
from fogactors.errors import AccessRefused, BusUnavailable, FogError
from tests.support.errors import raises
from tests.support.fog import Services
from tests.support.own import Own
from tests.support.polling import eventually_sync

from .conftest import BlockingBackend
from .programs import Programs
from .support import Heard, Worker, assert_one_line, word

pytestmark = pytest.mark.services


# -- while connecting


def facades(url: str, timeout: float) -> list[EventBus | RPCClient | RPCServer]:
    return [
        EventBus(url, "shop", connect_timeout_s=timeout),
        RPCClient(url, connect_timeout_s=timeout),
        RPCServer(url, "math.rpc", connect_timeout_s=timeout),
    ]


@pytest.mark.slow
def test_connect_waits_for_broker_until_timeout(rabbit: BlockingBackend):
    rabbit.down()
    for facade in facades(rabbit.url, 0.5):
        began = time.monotonic()
        with raises(BusUnavailable, 0.5) as raised:
            facade.connect()
        assert 0.4 < time.monotonic() - began < 5
        assert_one_line(raised.value)
        assert not facade.is_connected
    bus = EventBus(rabbit.url, "shop", connect_timeout_s=20)
    connecting = Worker(bus.connect)
    rabbit.up()
    connecting.end()
    bus.publish("a.b")
    bus.disconnect()


def test_refused_connection_fails_immediately_without_revealing_password(services: Services):
    nowhere = services.in_vhost("/nowhere").amqp_url
    wrong = services.as_user("kitty", "a-wrong-secret").amqp_url
    for url in (wrong, nowhere):
        for facade in facades(url, 20):
            began = time.monotonic()
            with pytest.raises(AccessRefused) as raised:
                facade.connect()
            assert time.monotonic() - began < 10
            assert_one_line(raised.value)
            assert "a-wrong-secret" not in str(raised.value)


@contextmanager
def restricted(services: Services, **permissions: str) -> Iterator[str]:
    """Yield the URL of a user who has only the given permissions."""
    name, vhost = f"user-{uuid4().hex[:6]}", quote(services.vhost, safe="")
    services.api("PUT", f"/users/{name}", {"password": "secret", "tags": ""})
    try:
        nothing = dict.fromkeys(("configure", "write", "read"), "^$")
        services.api("PUT", f"/permissions/{vhost}/{name}", {**nothing, **permissions})
        yield services.as_user(name, "secret").amqp_url
    finally:
        services.api("DELETE", f"/users/{name}")


def test_missing_permission_raises_one_line_error(services: Services):
    # Since RabbitMQ 4.3, the exchange check in connect() requires the `configure` permission.
    with restricted(services, configure=r"^events\.topic$") as url, EventBus(url, "shop") as bus:
        calls: tuple[Callable[[], Any], ...] = (
            lambda: bus.publish("a.b"),
            lambda: bus.subscribe("a.#", print, group="audit"),
            lambda: bus.subscribe("a.#", print),
        )
        for call in calls:
            with pytest.raises(AccessRefused) as raised:
                call()
            assert_one_line(raised.value)
    with restricted(services) as url, RPCServer(url, "math.rpc") as server:
        server.register_handler(repr)
        with pytest.raises(AccessRefused):
            server.start()


def test_missing_queue_fails_immediately(services: Services):
    with EventBus(services.amqp_url, "shop") as bus, pytest.raises(FogError, match=r"audit\.nowhere"):
        bus.subscribe("#", print, queue="audit.nowhere")


# -- while connected


@pytest.mark.slow
@pytest.mark.system
def test_heartbeats_continue_while_handler_blocks(rabbit: BlockingBackend, monkeypatch: pytest.MonkeyPatch):
    """With a one-second heartbeat, the broker closes a connection that is silent for two seconds."""
    quick = partial(fogactors.bus.amqp.AmqpBus, heartbeat_s=1)
    monkeypatch.setattr(fogactors.bus.amqp, "AmqpBus", quick)
    s, heard = word(), Heard()

    def blocks(event: Event[Any]) -> None:
        time.sleep(5)
        heard.add(event.event_id)

    with EventBus(rabbit.url, "shop") as bus:
        bus.subscribe(f"{s}.#", blocks, group="audit")
        before = rabbit.proxy.accepted
        told = bus.publish(f"{s}.one")
        assert heard.wait(1) == [told.event_id]
        bus.publish(f"{s}.two", timeout=1)
        assert rabbit.proxy.accepted == before


def test_publish_times_out_when_broker_stops_responding(rabbit: BlockingBackend):
    with EventBus(rabbit.url, "shop") as bus:
        rabbit.portal.call(rabbit.proxy.stall)
        try:
            began = time.monotonic()
            with pytest.raises(BusUnavailable):
                bus.publish("a.b", timeout=1)
            assert 0.9 < time.monotonic() - began < 10
        finally:
            rabbit.portal.call(rabbit.proxy.resume)


@pytest.fixture(scope="module")
def own() -> Iterator[Own]:
    with Own.open() as own:
        yield own


@pytest.mark.slow
@pytest.mark.parametrize("kill", [False, True])
def test_broker_restart_loses_no_published_events(own: Own, kill: bool):
    """A failed publish is retried with the same ID, and the group handles the event once."""
    s, heard, done = word(), Heard(), threading.Event()
    published: list[int] = []
    with EventBus(own.services.amqp_url, "shop") as bus:
        bus.subscribe(f"{s}.#", lambda event: heard.add(event.data), group="audit")

        def publish() -> None:
            number = 0
            while not done.is_set():
                with suppress(BusUnavailable):
                    bus.publish(f"{s}.one", number, event_id=f"{s}-{number}", timeout=2)
                    published.append(number)
                    number += 1
                time.sleep(0.01)

        publisher = Worker(publish)
        heard.wait(20)
        anyio.run(partial(own.restart_broker, kill=kill))
        count = len(published)
        eventually_sync(lambda: len(published) > count + 20, "publishes go on")
        done.set()
        publisher.end()
        eventually_sync(lambda: set(published) <= set(heard.all), "all is heard")
        with RPCServer(own.services.amqp_url, f"{s}.rpc") as server, RPCClient(own.services.amqp_url) as client:
            server.register_handler(repr)
            serving = Worker(server.start)
            eventually_sync(lambda: _answers(client, server.service), "calls are answered")
            server.stop()
            serving.end()


def _answers(client: RPCClient, service: str) -> bool:
    with suppress(FogError):
        return client.call(service, 1) == "1"
    return False


# -- programs

CONSUMER = """
    import sys, time
    from fogactors.contrib.compat.blocking import EventBus, run

    def handle(event):
        print("begun", event.data, flush=True)
        time.sleep(1)
        print("done", event.data, flush=True)

    def main():
        bus = EventBus(source="audit-service")
        bus.connect()
        bus.subscribe(sys.argv[1], handle, group="audit")
        print("ready", flush=True)
        bus.start_consuming()
        print("over", flush=True)

    run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_lets_handler_finish_and_leaves_remaining_events_queued(
    services: Services, programs: Programs, number: signal.Signals
):
    s = word()
    first = programs.start(CONSUMER, f"{s}.#", RABBITMQ_URL=services.amqp_url)
    first.until("ready")
    with EventBus(services.amqp_url, "shop") as bus:
        for each in range(3):
            bus.publish(f"{s}.one", each)
        first.until("begun 0")
        first.signal(number)
        assert first.end() == 0, first.said
        assert first.lines == ["ready", "begun 0", "done 0", "over"]
        heard = Heard()
        bus.subscribe(f"{s}.#", heard.add, group="audit")
        assert [event.data for event in heard.wait(2)] == [1, 2]


def test_signal_stops_program_during_outage(rabbit: BlockingBackend, programs: Programs):
    program = programs.start(CONSUMER, f"{word()}.#", RABBITMQ_URL=rabbit.url)
    program.until("ready")
    rabbit.down()
    program.signal(signal.SIGTERM)
    assert program.end(timeout=15) == 0, program.said
    assert "over" in program.lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrong", "code", "says"),
    [
        ({"RABBITMQ_URL": "amqp://127.0.0.1:1"}, 3, "127.0.0.1:1: Connection refused"),
        ({"RABBITMQ_USER": "kitty", "RABBITMQ_PASSWORD": "wrong"}, 2, "refused"),
        ({"RABBITMQ_VHOST": "/nowhere"}, 2, "/nowhere"),
    ],
)
@pytest.mark.system
def test_connection_failure_exits_with_one_line_error(
    services: Services, programs: Programs, wrong: dict[str, str], code: int, says: str
):
    user, _, rest = services.amqp_url.removeprefix("amqp://").rpartition("@")
    name, _, password = user.partition(":")
    right = {
        "RABBITMQ_URL": f"amqp://{rest.partition('/')[0]}/",
        "RABBITMQ_USER": name,
        "RABBITMQ_PASSWORD": password,
        "RABBITMQ_VHOST": services.vhost,
    }
    program = programs.start(CONSUMER, "#", **{**right, **wrong})
    assert program.end() == code, program.said
    assert len(program.lines) == 1
    assert says in program.said


def test_broker_url_is_read_from_environment(services: Services, programs: Programs):
    user, _, rest = services.amqp_url.removeprefix("amqp://").rpartition("@")
    name, _, password = user.partition(":")
    program = programs.start(
        """
        from fogactors.contrib.compat.blocking import EventBus
        with EventBus() as bus:
            print(bus.publish("a.b", {"x": 1}).source)
        """,
        RABBITMQ_URL=f"amqp://{rest.partition('/')[0]}/",
        RABBITMQ_USER=name,
        RABBITMQ_PASSWORD=password,
        RABBITMQ_VHOST=services.vhost,
    )
    assert program.end() == 0, program.said
    assert program.lines == ["program0"]
