"""Blocking RPC, on both the embedded broker and RabbitMQ."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from fogactors.contrib.compat.blocking import RPCClient, RPCServer, correlated, correlation_id
from fogactors.errors import (
    BusUnavailable,
    CallLost,
    CallTimeout,
    ConfigError,
    NoSuchService,
    QueueFull,
    RemoteError,
    UsageError,
)
from fogactors.wire import Policy, Queue
from tests.support.errors import raises
from tests.support.polling import eventually_sync

from .conftest import BlockingBackend
from .support import Heard, Worker, assert_one_line, word


@contextmanager
def serving(backend: BlockingBackend, fn: Callable[..., Any], **options: Any) -> Iterator[RPCServer]:
    with RPCServer(backend.url, f"{word()}.rpc", **options) as server:
        server.register_handler(fn)
        thread = Worker(server.start)
        with RPCClient(backend.url) as client:
            eventually_sync(lambda: is_served(client, server.service), "it serves")
        yield server
        server.stop()
        thread.end()


def is_served(client: RPCClient, service: str) -> bool:
    try:
        client.call(service, "are you there?")
    except NoSuchService:
        return False
    except RemoteError:
        return True
    return True


def echo(request: Any) -> Any:
    return request


def test_call_returns_reply(backend: BlockingBackend):
    def add(request: dict[str, int]) -> dict[str, int]:
        return {"result": request["a"] + request["b"]}

    with serving(backend, add) as server:
        client = RPCClient(backend.url)
        client.connect()
        assert client.call(server.service, {"a": 5, "b": 3}, timeout=30) == {"result": 8}
        client.disconnect()


@dataclass
class Cost:
    usd: float


def test_call_returns_typed_reply_and_propagates_errors_and_correlation_id(backend: BlockingBackend):
    def estimate(volume: float, material: str = "pla") -> Cost:
        return Cost(volume * {"pla": 2.0}[material])

    def who(request: Any) -> str | None:
        return correlation_id()

    with serving(backend, estimate) as server, serving(backend, who) as other, RPCClient(backend.url) as client:
        assert client.call(server.service, {"volume": 2}, returns=Cost) == Cost(4.0)
        with pytest.raises(RemoteError, match="tin") as raised:
            client.call(server.service, {"volume": 2, "material": "tin"})
        assert raised.value.type == "KeyError"
        with correlated("request-7"):
            assert client.call(other.service, None) == "request-7"


def test_one_hundred_threads_can_make_calls_concurrently(backend: BlockingBackend):
    together = threading.Barrier(100)

    def answer(request: int) -> int:
        together.wait(timeout=60)  # passes only when all hundred requests are in their handlers
        return request

    with serving(backend, answer) as server, RPCClient(backend.url) as client:
        heard = Heard()
        threads = [
            Worker(lambda number=number: heard.add(client.call(server.service, number, timeout=60, returns=int)))
            for number in range(100)
        ]
        for each in threads:
            each.end()
        assert sorted(heard.all) == list(range(100))


def test_call_without_a_server_fails_before_its_timeout(backend: BlockingBackend):
    with RPCClient(backend.url) as client:
        began = time.monotonic()
        with pytest.raises(NoSuchService):
            client.call(f"{word()}.rpc", None, timeout=30)
        assert time.monotonic() - began < 10


def test_call_times_out_without_reply(backend: BlockingBackend):
    go = threading.Event()

    def slow(request: Any) -> None:
        if request == "slow":
            assert go.wait(20)

    with serving(backend, slow) as server, RPCClient(backend.url) as client:
        with raises(CallTimeout, 1.2):
            client.call(server.service, "slow", timeout=1.2)
        go.set()


def test_server_concurrency_setting_limits_number_of_threads(backend: BlockingBackend):
    running, most, lock = 0, 0, threading.Lock()

    def count(request: Any) -> None:
        nonlocal running, most
        with lock:
            running += 1
            most = max(most, running)
        time.sleep(0.02)
        with lock:
            running -= 1

    with serving(backend, count, concurrency=1) as server, RPCClient(backend.url) as client:
        for each in [Worker(client.call, server.service, None) for _ in range(10)]:
            each.end()
    assert most == 1


@pytest.mark.slow
@pytest.mark.system
def test_stop_finishes_running_requests_and_allows_restart(backend: BlockingBackend):
    entered, go = threading.Event(), threading.Event()

    def slow(request: Any) -> str:
        if request == "slow":
            entered.set()
            assert go.wait(10)
        return "done"

    with RPCServer(backend.url, f"{word()}.rpc") as server, RPCClient(backend.url) as client:
        server.handler(slow)
        for _ in range(2):
            entered.clear()
            go.clear()
            thread = Worker(server.start)
            eventually_sync(lambda: is_served(client, server.service), "it serves")
            call = Worker(client.call, server.service, "slow")
            assert entered.wait(10)
            server.stop()
            go.set()
            thread.end()
            assert call.end() == "done"
            with pytest.raises(NoSuchService):
                client.call(server.service, None)


def test_server_needs_exactly_one_valid_handler():
    async def answer(request: Any) -> None: ...

    with raises(ConfigError, code="invalid_name"):
        RPCServer("memory://")
    server = RPCServer(f"memory://{word()}", "math.rpc")
    for each, says in ((answer, "async"), (lambda: None, "lambda")):
        with raises(ConfigError, says):
            server.register_handler(each)
    with raises(UsageError, "@server.handler"):
        server.start()
    server.register_handler(echo)
    with raises(ConfigError, code="duplicate"):
        server.register_handler(echo)
    server.disconnect()
    with raises(UsageError, "connect()"):
        server.start()


# -- broker failures


def test_connection_loss_fails_call_immediately_and_both_sides_recover(backend: BlockingBackend):
    entered, go = Heard(), threading.Event()

    def slow(request: Any) -> str:
        if request == "slow":
            entered.add(request)
            go.wait(20)
        return "done"

    with serving(backend, slow) as server, RPCClient(backend.url) as client:
        calls = [Worker(client.call, server.service, "slow") for _ in range(3)]
        entered.wait(3)
        backend.cut()
        began = time.monotonic()
        for each in calls:
            with pytest.raises(CallLost):
                each.end()
        assert time.monotonic() - began < 10  # The timeout is 30 s.
        go.set()

        def works() -> bool:
            try:
                return client.call(server.service, "quick") == "done"
            except NoSuchService, BusUnavailable:
                return False

        eventually_sync(works, "both are back")


def test_call_times_out_during_outage(backend: BlockingBackend):
    with serving(backend, echo) as server, RPCClient(backend.url) as client:
        client.call(server.service, 1)
        backend.down()

        def is_down() -> bool:
            try:
                client.call(server.service, 1, timeout=0.3)
            except CallLost:
                return False
            except BusUnavailable as error:
                assert_one_line(error)
                return True
            return False

        eventually_sync(is_down, "a call fails")
        backend.up()
        eventually_sync(lambda: is_served(client, server.service), "it works again")


def test_full_queue_rejects_calls(backend: BlockingBackend):
    service = f"{word()}.rpc"
    backend.limit(Queue(f"rpc.{service}", policy=Policy(max_length=2, overflow="reject-publish")))
    go = threading.Event()

    def slow(request: Any) -> None:
        if request == "slow":
            assert go.wait(30)

    with RPCServer(backend.url, service, concurrency=1) as server, RPCClient(backend.url) as client:
        server.register_handler(slow)
        thread = Worker(server.start)
        eventually_sync(lambda: is_served(client, service), "it serves")

        def is_refused() -> bool:
            try:
                client.call(service, "slow", timeout=0.3)
            except QueueFull as error:
                assert_one_line(error)
                return True
            except CallTimeout:
                return False  # The request expires from the queue, so filling it takes concurrent calls.
            return False

        def one_of_ten_is_refused() -> bool:
            ends = [each.end() for each in [Worker(is_refused) for _ in range(10)]]
            return any(ends)

        eventually_sync(one_of_ten_is_refused, "it refuses")
        go.set()
        server.stop()
        thread.end()


def test_disconnect_fails_pending_call_immediately(backend: BlockingBackend):
    entered, go = threading.Event(), threading.Event()

    def slow(request: Any) -> None:
        if request == "slow":
            entered.set()
            assert go.wait(20)

    with serving(backend, slow) as server:
        client = RPCClient(backend.url)
        client.connect()
        call = Worker(client.call, server.service, "slow")
        assert entered.wait(10)
        client.disconnect()
        with pytest.raises(BusUnavailable):
            call.end()
        go.set()
