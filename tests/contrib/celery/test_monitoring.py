"""Tests for monitoring the workers, queues and broker of a Celery application."""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal
from kombu.exceptions import OperationalError

from fogactors.errors import ConfigError
from tests.contrib.celery.test_workers import WAIT_S, Shop, idle, services, shop, until
from tests.features.actors.test_processes import restricted
from tests.support.fog import Services
from tests.support.proxy import TcpProxy

__all__ = ["idle", "restricted", "services", "shop"]

pytestmark = [pytest.mark.services, pytest.mark.filterwarnings("ignore:Call to deprecated setex")]  # In Celery

REPLY_S = 2.0


def inspect(shop: Shop, method: str, **options: Any) -> Any:
    return getattr(shop.code.app.control.inspect(timeout=REPLY_S, **options), method)()


def active_queues(shop: Shop) -> dict[str, set[str]]:
    replies = inspect(shop, "active_queues") or {}
    return {hostname: {queue["name"] for queue in queues} for hostname, queues in replies.items()}


def declare(shop: Shop, queue: str, **options: Any) -> Any:
    with shop.code.app.connection() as connection:
        return connection.default_channel.queue_declare(queue, **options)


# -- workers


@pytest.mark.slow
@pytest.mark.also_up
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_dead_worker_does_not_reply(idle: Shop, number: int):
    idle.worker(NODE__NAME="one")
    second = idle.worker(NODE__NAME="two")
    assert inspect(idle, "ping") == {"celery@one": {"ok": "pong"}, "celery@two": {"ok": "pong"}}
    second.signal_all(number)
    assert [list(inspect(idle, method)) for method in ("ping", "active")] == [["celery@one"], ["celery@one"]]


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["limit", "destination"])
def test_ping_returns_as_soon_as_enough_workers_have_replied(shop: Shop, limit: str):
    options = {"limit": 1, "destination": list(inspect(shop, "ping"))}
    assert len(shop.code.app.control.ping(timeout=86_400, **{limit: options[limit]})) == 1


def test_inspect_returns_when_its_destinations_have_replied(shop: Shop):
    hostnames = list(inspect(shop, "ping"))
    assert list(shop.code.app.control.inspect(hostnames, timeout=86_400).active_queues()) == hostnames


@pytest.mark.slow
def test_workers_of_another_application_do_not_reply(shop: Shop, idle: Shop):
    assert inspect(shop, "ping")
    assert inspect(idle, "ping") is None


def test_repeated_commands_share_one_reply_queue(shop: Shop):
    def reply_queues() -> int:
        queues = shop.fog.services.api("GET", f"/queues/{quote(shop.fog.services.vhost, safe='')}")
        return sum(".order." in queue["name"] for queue in queues)

    shop.code.app.control.ping(timeout=WAIT_S, limit=1)
    before = reply_queues()
    for _ in range(20):
        shop.code.app.control.ping(timeout=WAIT_S, limit=1)
    assert reply_queues() < before + 10


@pytest.mark.slow
def test_stats_merge_the_workers_of_a_node(idle: Shop):
    idle.worker("--concurrency", "3", NODE__NAME="one")
    idle.worker("-Q", "gpu.large", NODE__NAME="one")
    for task in (idle.code.echo.s(1), idle.code.echo.s(2), idle.code.on_gpu.s()):
        task.delay().get(WAIT_S)
    stats = inspect(idle, "stats")["celery@one"]
    assert (stats["total"], stats["pool"]["max-concurrency"]) == ({"echo": 2, "on_gpu": 1}, 5)


@pytest.mark.slow
def test_request_hostname_uses_the_node_name(idle: Shop):
    idle.worker(NODE__NAME="one")
    assert idle.code.hostname.delay().get(WAIT_S) == "celery@one"


def test_active_queues_omit_a_paused_queue(idle: Shop):
    idle.worker("-Q", "gpu.large,mail", NODE__NAME="one")
    assert active_queues(idle) == {"celery@one": {"gpu.large", "mail", "added"}}
    idle.code.echo.apply_async([1], queue="mail").get(WAIT_S)
    idle.run("pause", "--queue", f"work.{idle.name}.light@mail")
    until(lambda: active_queues(idle) == {"celery@one": {"gpu.large", "added"}})


def test_unsupported_command_replies_with_an_error(shop: Shop):
    [reply] = inspect(shop, "reserved").values()
    assert "does not support" in reply["error"]


def test_unsupported_command_without_a_reply_raises(shop: Shop):
    with pytest.raises(ConfigError, match=r"does not support .* cancel_consumer"):
        shop.code.app.control.cancel_consumer("celery")


# -- queues


def fill(shop: Shop, queue: str) -> None:
    """Queue three tasks, which are in different broker queues."""
    shop.code.note.apply_async(["queued"], queue=queue)
    shop.code.note.apply_async(["queued"], queue=queue, priority=9)
    shop.code.large.apply_async(queue=queue)


@pytest.mark.also_up
@pytest.mark.parametrize("passive", [False, True])
def test_depth_counts_all_priorities_and_sizes(idle: Shop, passive: bool):
    fill(idle, "gpu.large")
    fill(idle, "other")
    assert tuple(declare(idle, "gpu.large", passive=passive)) == ("gpu.large", 3, 0)


def test_worker_without_free_slots_counts_as_a_consumer(idle: Shop):
    idle.worker("--concurrency", "1")
    _, name = idle.hold()
    until(lambda: declare(idle, "celery").consumer_count == 1)
    idle.touch(name)


@pytest.mark.slow
@pytest.mark.also_up
def test_purge_removes_only_the_queued_tasks_of_its_queues(idle: Shop):
    fill(idle, "celery")
    fill(idle, "other")
    delayed = idle.code.echo.apply_async([1], countdown=600)
    assert idle.code.app.control.purge() == 3
    assert [declare(idle, queue).message_count for queue in ("celery", "other")] == [0, 3]
    idle.worker()
    idle.code.echo.delay(1).get(WAIT_S)
    assert not idle.lines("queued")
    assert not idle.service.blocking.handle(delayed.id).status().is_finished


def test_purge_counts_each_message_of_a_repeated_id(idle: Shop):
    task_id = str(uuid4())
    for _ in range(3):
        idle.code.echo.apply_async([1], task_id=task_id)
    assert idle.code.app.control.purge() == 3


@pytest.mark.slow
def test_depth_and_purge_include_rate_limited_tasks(idle: Shop):
    idle.worker()
    idle.code.daily.delay().get(WAIT_S)
    results = [idle.code.daily.delay() for _ in range(3)]
    handles = [idle.service.blocking.handle(result.id) for result in results]
    until(lambda: all("under a limit" in handle.status().note for handle in handles))
    assert declare(idle, "celery").message_count == 3
    assert (idle.code.app.control.purge(), declare(idle, "celery").message_count) == (3, 0)


@pytest.mark.slow
def test_client_with_least_privilege_can_monitor_but_not_purge(idle: Shop, restricted: dict[str, Services]):
    idle.worker(services=restricted["worker"])
    idle.service.url = restricted["submitter"].amqp_url
    idle.service.store = restricted["submitter"].redis_url
    fill(idle, "other")
    assert all(inspect(idle, method) for method in ("ping", "stats", "active_queues", "registered"))
    with idle.code.app.connection() as connection, pytest.raises(ConfigError, match="operator"):
        connection.default_channel.queue_purge("other")
    assert declare(idle, "other").message_count == 3


# -- the broker


class Network:
    """The connection between a client and its broker."""

    def __init__(self, portal: BlockingPortal, proxy: TcpProxy) -> None:
        self.portal = portal
        self.proxy = proxy

    def fail(self) -> None:
        self.proxy.refusing = True
        self.portal.call(self.proxy.cut)

    def recover(self) -> None:
        self.proxy.refusing = False


@pytest.fixture
def network(idle: Shop, monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    """Connect the client through a proxy, with timeouts that make a test hang if the client waits for the broker."""
    idle.code.app.conf.broker_connection_timeout = 3000
    monkeypatch.setenv("FOGACTORS_BUS__BOOT_WAIT_S", "3000")
    monkeypatch.setenv("FOGACTORS_BUS__PUBLISH_TIMEOUT_S", "3000")
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(TcpProxy.to_url(idle.service.url)) as proxy,
    ):
        idle.service.url = proxy.url
        yield Network(portal, proxy)


def disconnect(shop: Shop, network: Network, was_connected: bool) -> None:
    with shop.code.app.connection() as connection:
        if was_connected:
            shop.code.echo.delay(0)
            connection.connect()
        network.fail()
        until(lambda: not connection.connected)


@pytest.mark.slow
@pytest.mark.parametrize("was_connected", [False, True])
def test_ensure_connection_fails_without_a_broker(idle: Shop, network: Network, was_connected: bool):
    disconnect(idle, network, was_connected)
    with idle.code.app.connection() as connection, pytest.raises(OperationalError):
        connection.ensure_connection(max_retries=1, interval_start=0)


@pytest.mark.filterwarnings("ignore:.*use of fork")
def test_forked_process_does_not_trust_the_connection_of_its_parent(idle: Shop):
    with idle.code.app.connection() as connection:
        connection.connect()
        child = multiprocessing.get_context("fork").Process(target=lambda: os._exit(connection.connected))
        child.start()
        child.join(WAIT_S)
        assert (connection.connected, child.exitcode) == (True, 0)


@pytest.mark.slow
def test_inspect_fails_if_the_broker_stops_responding(idle: Shop, network: Network):
    assert inspect(idle, "ping") is None
    network.portal.call(network.proxy.stall)
    with pytest.raises(OperationalError):
        inspect(idle, "stats")
    network.portal.call(network.proxy.resume)


def test_ensure_connection_fails_if_the_broker_is_frozen(idle: Shop, network: Network):
    idle.code.echo.delay(0)
    network.portal.call(network.proxy.stall)
    with idle.code.app.connection(connect_timeout=1) as connection, pytest.raises(OperationalError):
        connection.ensure_connection(max_retries=0)
    network.portal.call(network.proxy.resume)


@pytest.mark.slow
@pytest.mark.parametrize("was_connected", [False, True])
@pytest.mark.parametrize("retry", [False, True])
def test_delay_fails_when_its_retries_are_exhausted(idle: Shop, network: Network, was_connected: bool, retry: bool):
    disconnect(idle, network, was_connected)
    with pytest.raises(OperationalError, match="cannot be reached"):
        idle.code.echo.apply_async([1], retry=retry)


@pytest.mark.parametrize("was_connected", [False, True])
def test_delay_retries_until_the_broker_recovers(idle: Shop, network: Network, was_connected: bool):
    disconnect(idle, network, was_connected)
    errors = []

    def on_error(error: Exception, interval: float) -> None:
        errors.append(error)
        if len(errors) == 10:
            network.recover()

    policy = {"max_retries": 20, "interval_max": 0.05, "errback": on_error}
    idle.code.echo.apply_async([1], queue="late", retry_policy=policy)
    assert (len(errors), declare(idle, "late").message_count) == (10, 1)
