"""Behavior common to the blocking classes: the event loop thread, signals, defaults and usage errors."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

import anyio.to_thread
import pytest

from fogactors.contrib.compat.blocking import EventBus, RPCClient, RPCServer, TaskQueue
from fogactors.contrib.compat.blocking.program import broker_url
from fogactors.errors import BusUnavailable, ConfigError, TopologyMismatch, UsageError
from fogactors.service.blocking.loop import LoopThread, current
from tests.support.errors import raises
from tests.support.polling import eventually, eventually_sync

from .conftest import BlockingBackend
from .support import Heard, Worker, assert_one_line, word


@pytest.mark.parametrize(
    ("url", "environment", "expected"),
    [
        (None, {}, "amqp://localhost:5672/"),
        (None, {"RABBITMQ_URL": "amqp://kitty:changeme@rabbitmq:5672/"}, "amqp://kitty:changeme@rabbitmq:5672/"),
        (None, {"RABBITMQ_USER": "kitty", "RABBITMQ_PASSWORD": "p@ss/"}, "amqp://kitty:p%40ss%2F@localhost:5672/"),
        (None, {"RABBITMQ_VHOST": "/fog"}, "amqp://localhost:5672/%2Ffog"),
        ("amqp://a:b@h1,h2/%2Ffog", {"RABBITMQ_USER": "kitty", "RABBITMQ_VHOST": "/"}, "amqp://a:b@h1,h2/%2Ffog"),
        ("amqp://h1,h2", {"RABBITMQ_USER": "kitty", "RABBITMQ_VHOST": "/"}, "amqp://kitty:@h1,h2/%2F"),
        ("amqps://h1?cafile=ca.pem", {"RABBITMQ_URL": "amqp://no"}, "amqps://h1/?cafile=ca.pem"),
        ("memory://shop", {"RABBITMQ_URL": "amqp://no", "RABBITMQ_USER": "kitty"}, "memory://shop"),
    ],
)
def test_environment_supplies_missing_url_parts(url: str | None, environment: dict[str, str], expected: str):
    assert broker_url(url, environment) == expected


def facades() -> list[Any]:
    url = f"memory://{word()}"
    server = RPCServer(url, "math.rpc")
    server.register_handler(repr)
    return [EventBus(url, "shop"), RPCClient(url), server]


def test_calls_after_disconnect_raise_disconnected_error():
    bus, client, server = facades()
    calls = (lambda: bus.publish("a.b"), lambda: bus.subscribe("#", print), bus.start_consuming)
    calls = (*calls, lambda: client.call("math.rpc", 1), server.start)
    for _ in range(2):
        for facade in (bus, client, server):
            facade.disconnect()  # harmless
            facade.stop()
            facade.connect()
            facade.disconnect()
        for each in calls:
            with raises(UsageError, "connect()"):
                each()


def test_connects_on_first_use():
    url = f"memory://{word()}"
    with EventBus(url, "audit") as audit:
        told = SimpleQueue[str]()
        audit.subscribe("#", lambda event: told.put(event.event_type))
        bus = EventBus(url, "shop")
        bus.publish("a.b")
        assert told.get(timeout=10) == "a.b"
        bus.disconnect()


def no_exchange(kind: str, url: str, exchange: str) -> None:
    match kind:
        case "events":
            EventBus(url, "shop", exchange=exchange).connect()
        case "tasks":
            TaskQueue(url, f"{word()}.tasks", exchange=exchange).connect()
        case "caller":
            RPCClient(url, exchange=exchange).connect()
        case _:
            with RPCServer(url, f"{word()}.rpc", exchange=exchange) as server:
                server.register_handler(repr)
                server.start()


@pytest.mark.parametrize("kind", ["events", "tasks", "caller", "server"])
def test_missing_exchange_error_suggests_command(backend: BlockingBackend, kind: str):
    exchange = f"{word()}.nowhere"
    with raises(TopologyMismatch, exchange, "fogactors topology apply") as raised:
        no_exchange(kind, backend.url, exchange)
    assert_one_line(raised.value)


@pytest.mark.asyncio
async def test_blocking_calls_are_rejected_in_event_loop_thread():
    bus, client, server = facades()
    for facade in (bus, client, server):
        with raises(UsageError, code="deadlock"):
            facade.connect()
    await anyio.to_thread.run_sync(bus.connect)
    with raises(UsageError, code="deadlock"):
        bus.publish("a.b")
    with raises(UsageError, code="deadlock"):
        bus.disconnect()
    assert bus.is_connected
    assert (await anyio.to_thread.run_sync(bus.publish, "a.b")).event_type == "a.b"
    await anyio.to_thread.run_sync(bus.disconnect)


@pytest.mark.parametrize("delay_s", [0, 0.001, 0.003, 0.01, None])
def test_disconnect_interrupts_blocking_calls_even_while_they_are_starting(delay_s: float | None):
    bus, client, server = facades()
    queue = TaskQueue(f"memory://{word()}", "research.tasks")
    queue.register_handler("work", print)
    with bus, client, server, queue:
        bus.subscribe("#", print)
        waiting = [Worker(each) for each in (bus.start_consuming, server.start, queue.start_worker)]
        if delay_s is None:
            eventually_sync(lambda: all(each._waits for each in (bus, server, queue)), "they wait")
        else:
            time.sleep(delay_s)
    for each in waiting:
        with suppress(ConfigError):  # The call had not started before the disconnect.
            each.end()


def test_all_blocking_objects_share_one_thread_and_broker():
    url, heard = f"memory://{word()}", Heard()
    with EventBus(url, "a") as first, EventBus(url, "b") as second:
        first.subscribe("#", heard.add)
        second.publish("a.b", 1)
        heard.wait(1)
        assert [each.name for each in threading.enumerate()].count("fogactors loop") == 1


def test_loop_stop_waits_for_shielded_code_to_finish():
    loop, entered = LoopThread(), threading.Event()

    async def work() -> str:
        with anyio.CancelScope(shield=True):
            entered.set()
            await eventually(lambda: not loop.is_alive, "the loop is stopping")
        return "finished"

    call = loop.start(work)
    assert entered.wait(10)
    loop.stop(10)
    assert call.result() == "finished"


def test_ctrl_c_cancels_call_after_shielded_block_finishes():
    loop, entered, ended = current(), threading.Event(), threading.Event()
    proceed = asyncio.Queue[None]()

    async def work() -> None:
        with anyio.CancelScope(shield=True):
            entered.set()
            await proceed.get()
        try:
            await anyio.sleep_forever()
        finally:
            ended.set()

    call = loop.start(work)
    assert entered.wait(10)
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)  # pytest-timeout uses SIGALRM.
    threading.Timer(0.5, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1)).start()
    try:
        with pytest.raises(KeyboardInterrupt):
            call.result()
    finally:
        signal.signal(signal.SIGUSR1, before)
    loop.call(proceed.put, None)
    assert ended.wait(10)


def test_stopping_loop_ends_its_thread():
    loop = LoopThread()
    loop.stop(10)
    assert not loop.is_alive
    loop.stop(10)  # Stopping twice is harmless.
    with pytest.raises(BusUnavailable):
        loop.call(anyio.sleep, 0)


# -- signals


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_blocking_calls_and_previous_signal_handler_is_restored(number: signal.Signals):
    before = signal.getsignal(number)
    bus, _, server = facades()
    with bus, server:
        bus.subscribe("#", print)
        thread = Worker(server.start)

        def send() -> None:
            eventually_sync(lambda: bool(bus._waits and server._waits), "both wait")
            signal.pthread_kill(threading.main_thread().ident or 0, number)

        sender = Worker(send)
        bus.start_consuming()
        sender.end()
        thread.end()
    assert signal.getsignal(number) is before


def test_signal_that_does_not_interrupt_the_wait_still_stops_it():
    _, _, server = facades()
    main = threading.get_ident()

    def send() -> None:
        eventually_sync(lambda: sys._current_frames()[main].f_code.co_name == "_wait_for_stop", "the wait")
        # This has the same effect as a signal that reaches the main thread just before it blocks.
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

    with server:
        sender = Worker(send)
        server.start()
        sender.end()


def send_signals(server: RPCServer, *numbers: int, delay_s: float = 0) -> None:
    """Send signals to the main thread, `delay_s` seconds after it has entered `server.start()`."""
    eventually_sync(lambda: bool(server._waits), "it waits")
    time.sleep(delay_s)
    for number in numbers:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def test_application_signal_handler_is_preserved():
    got: list[int] = []
    _, _, server = facades()

    def handler(number: int, frame: object) -> None:
        got.append(number)
        server.stop()

    before = signal.signal(signal.SIGTERM, handler)
    ignored = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with server:
            sender = Worker(lambda: send_signals(server, signal.SIGINT, signal.SIGTERM))
            server.start()
            sender.end()
    finally:
        signal.signal(signal.SIGTERM, before)
        signal.signal(signal.SIGINT, ignored)
    assert got == [signal.SIGTERM]


def test_signal_stops_server_regardless_of_timing():
    _, _, server = facades()
    with server:
        for delay_s in (0.0001, 0.001, 0.01):
            sender = Worker(partial(send_signals, server, signal.SIGTERM, delay_s=delay_s))
            server.start()
            sender.end()
