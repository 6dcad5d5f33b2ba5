"""Threads cannot be killed, so an abandoned handler thread keeps its concurrency slot until it returns."""

from __future__ import annotations

import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import pytest

from fogactors import RetryPolicy
from fogactors.contrib.compat.blocking import Event, EventBus, RPCClient, RPCServer
from fogactors.errors import BusUnavailable, CallLost, CallTimeout, NoSuchService
from fogactors.features.messaging import subscriber
from tests.support.polling import eventually_sync

from .conftest import BlockingBackend
from .support import Heard, Worker, word

pytestmark = pytest.mark.system


class Blocks:
    """A handler that blocks on "slow" until released. `most` is the peak number of concurrent calls."""

    def __init__(self) -> None:
        self.entered, self.go = Heard(), threading.Event()
        self.running = self.most = 0
        self._lock = threading.Lock()

    def request(self, data: Any) -> Any:
        with self._lock:
            self.running += 1
            self.most = max(self.most, self.running)
        try:
            self.entered.add(data)
            if data == "slow":
                assert self.go.wait(30)
            return data
        finally:
            with self._lock:
                self.running -= 1

    def event(self, event: Event[Any]) -> None:
        self.request(event.data)


@contextmanager
def served(server: RPCServer) -> Generator[Worker]:
    """Run the server in a thread. Exiting does not wait for handlers that are still blocked."""
    serves = Worker(server.start)
    try:
        yield serves
    finally:
        server.stop()
        serves.end()


def call(client: RPCClient, server: RPCServer, request: Any, timeout: float = 20) -> Any:
    """Call the server, retrying until it is available."""
    answers: list[Any] = []

    def answered() -> bool:
        try:
            answers.append(client.call(server.service, request, timeout=timeout))
        except NoSuchService, CallLost, BusUnavailable:
            return False
        return True

    eventually_sync(answered, "it serves")
    return answers[0]


# -- calls


@pytest.mark.slow
def test_thread_that_outlives_caller_still_occupies_its_slot(
    backend: BlockingBackend, caplog: pytest.LogCaptureFixture
):
    caplog.set_level("INFO", "fogactors.calls")
    blocks = Blocks()
    with RPCServer(backend.url, f"{word()}.rpc", concurrency=1) as server, RPCClient(backend.url) as client:
        server.register_handler(blocks.request)
        with served(server):
            call(client, server, "ready")
            for request, timeout in (("slow", 2.0), ("in vain", 0.9), ("in vain", 0.9)):
                with pytest.raises(CallTimeout):
                    client.call(server.service, request, timeout=timeout)
            assert blocks.entered.all == ["ready", "slow"]
            eventually_sync(lambda: caplog.text.count("expired") == 2, "the server has given both up as well")
            again = Worker(client.call, server.service, "again")
            blocks.go.set()
            assert again.end() == "again"
            # A request that expired while queued does not run later, because its caller has timed out.
            assert blocks.entered.all == ["ready", "slow", "again"]
    assert blocks.most == 1


def test_abandoned_thread_still_occupies_its_slot_after_stop_and_reconnect(backend: BlockingBackend):
    blocks = Blocks()
    server = RPCServer(backend.url, f"{word()}.rpc", concurrency=1, drain_s=0.1)
    server.register_handler(blocks.request)
    with RPCClient(backend.url) as client:
        server.connect()
        with served(server):
            call(client, server, "ready")
            with pytest.raises(CallTimeout):
                client.call(server.service, "slow", timeout=1)
        with served(server), pytest.raises(CallTimeout):
            call(client, server, "in vain", timeout=0.3)
        server.disconnect()
        server.connect()
        with served(server):
            with pytest.raises(CallTimeout):
                call(client, server, "in vain", timeout=0.3)
            backend.cut()
            with pytest.raises(CallTimeout):
                call(client, server, "in vain", timeout=0.3)
            assert blocks.entered.all == ["ready", "slow"]
            blocks.go.set()
            assert call(client, server, "again") == "again"
        server.disconnect()
    assert blocks.most == 1


def test_stop_requeues_requests_waiting_for_thread(backend: BlockingBackend):
    blocks, others, service = Blocks(), Blocks(), f"{word()}.rpc"
    with (
        RPCServer(backend.url, service, concurrency=1, prefetch=2) as first,
        RPCServer(backend.url, service) as second,
        RPCClient(backend.url) as client,
    ):
        first.register_handler(blocks.request)
        second.register_handler(others.request)
        serves = Worker(first.start)
        call(client, first, "ready")
        with pytest.raises(CallTimeout):
            client.call(service, "slow", timeout=1)
        waits = [Worker(client.call, service, number) for number in range(2)]
        with served(second):
            first.stop()
            assert [each.end() for each in waits] == [0, 1]
            blocks.go.set()
            serves.end()
    assert blocks.entered.all == ["ready", "slow"]
    assert sorted(others.entered.all) == [0, 1]


# -- events


@pytest.mark.slow
def test_thread_that_exceeds_timeout_still_occupies_its_slot(backend: BlockingBackend):
    s, blocks = word(), Blocks()
    with EventBus(backend.url, "shop") as bus:
        subscription = bus.subscribe(
            f"{s}.#", blocks.event, group="a", time_limit=0.8, retry=RetryPolicy(attempts=2, first_s=1.0, jitter=False)
        )
        for data in ("slow", 1, 2):
            bus.publish(f"{s}.one", data)
        eventually_sync(lambda: subscription.stats.retried == 1, "the first has failed")
        # The retry arrives after a second and waits with the others. Waiting does not count toward their timeout.
        bus.publish(f"{s}.one", 3)
        stays_alone(blocks, 1.5)
        backend.cut()
        stays_alone(blocks, 1.0)
        blocks.go.set()
        heard = blocks.entered.wait(5)
        eventually_sync(lambda: subscription.stats.handled == 4, "all are handled")
    assert heard[0] == "slow"
    assert sorted(map(str, heard[1:])) == ["1", "2", "3", "slow"]
    assert blocks.most == 1
    assert subscription.stats.dead_lettered == 0


def test_event_is_not_retried_while_first_attempt_is_running(backend: BlockingBackend):
    s, blocks = word(), Blocks()
    with EventBus(backend.url, "shop") as bus:
        policy = RetryPolicy(attempts=2, first_s=1.0, jitter=False)
        subscription = bus.subscribe(f"{s}.#", blocks.event, group="a", time_limit=0.8, concurrency=4, retry=policy)
        bus.publish(f"{s}.one", "slow")
        eventually_sync(lambda: subscription.stats.retried == 1, "it has failed")
        stays_alone(blocks, 1.5)
        bus.publish(f"{s}.one", 1)
        assert blocks.entered.wait(2) == ["slow", 1]  # Another event runs instead of the retry.
        blocks.go.set()
        assert blocks.entered.wait(3) == ["slow", 1, "slow"]


def test_event_is_delivered_to_another_process_if_no_thread_is_free(
    backend: BlockingBackend, monkeypatch: pytest.MonkeyPatch
):
    """The event must be released before the broker's consumer timeout expires."""
    monkeypatch.setattr(subscriber, "longest_s", lambda _: 1.0)
    s, blocks, heard = word(), Blocks(), Heard()
    with EventBus(backend.url, "shop") as bus, EventBus(backend.url, "shop") as other:
        once = RetryPolicy(attempts=1)
        stuck = bus.subscribe(f"{s}.#", blocks.event, group="a", time_limit=0.5, retry=once)
        bus.publish(f"{s}.one", "slow")
        eventually_sync(lambda: stuck.stats.dead_lettered == 1, "the first is given up")
        for number in range(3):
            bus.publish(f"{s}.one", number)
        eventually_sync(lambda: stuck.stats.retried == 3, "they go back")
        other.subscribe(f"{s}.#", lambda event: heard.add((event.data, event.attempt)), group="a", time_limit=0.5)
        assert sorted(heard.wait(3)) == [(0, 1), (1, 1), (2, 1)]  # no attempt was counted
        blocks.go.set()
    assert blocks.entered.all == ["slow"]
    assert stuck.stats.dead_lettered == 1


def test_unsubscribe_does_not_wait_for_abandoned_threads(backend: BlockingBackend):
    s, blocks, heard = word(), Blocks(), Heard()
    with EventBus(backend.url, "shop") as bus:
        subscription = bus.subscribe(f"{s}.#", blocks.event, group="a", time_limit=0.8, retry=RetryPolicy(attempts=1))
        bus.publish(f"{s}.one", "slow")
        bus.publish(f"{s}.one", 1)
        eventually_sync(lambda: subscription.stats.dead_lettered == 1, "the first is given up")
        began = time.monotonic()
        subscription.unsubscribe()
        assert time.monotonic() - began < 5
        bus.subscribe(f"{s}.#", lambda event: heard.add(event.data), group="a")
        assert heard.wait(1) == [1]
        blocks.go.set()
    assert blocks.entered.all == ["slow"]


def stays_alone(blocks: Blocks, seconds: float) -> None:
    """Check that no other call enters the handler for `seconds`. A short wait can miss a bug but cannot flake."""
    until, count = time.monotonic() + seconds, len(blocks.entered.all)
    while time.monotonic() < until:
        assert len(blocks.entered.all) == count
        time.sleep(0.02)
