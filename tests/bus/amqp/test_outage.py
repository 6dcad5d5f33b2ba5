"""Network failures between the bus and RabbitMQ: no operation hangs, and every caller is notified."""

from __future__ import annotations

import gc
import os
import socket
import tracemalloc
from contextlib import suppress
from functools import partial

import anyio
import psutil
import pytest

from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus
from fogactors.bus.amqp.connector import FIRST_CONFIRM_S
from fogactors.bus.amqp.publisher import UNCONFIRMED_MAX
from fogactors.bus.amqp.upload import CHECKPOINT_BYTES
from fogactors.errors import BusUnavailable, Unroutable
from fogactors.util.timings import Timings
from tests.bus.amqp.support import each_fails, failing, far, quiet, through, work
from tests.bus.support import DEADLINE_S, Inbox, Names, send
from tests.services import RabbitMQ
from tests.services.rabbitmq import VHOST
from tests.support.errors import Mentions
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]


# -- publishing to an unreachable broker


def in_time(outcomes: list[tuple], count: int, text: Mentions) -> None:
    assert len(outcomes) == count
    assert all(1.99 <= took < 10 for _, took in outcomes)  # Sequential timeouts would take minutes.
    assert all(error == text for error, _ in outcomes), outcomes[0]


async def test_publish_to_closed_port_times_out(n: Names):
    async with quiet():
        bus = AmqpBus("amqp://guest:guest@127.0.0.1:1/")
        with anyio.fail_after(5), pytest.raises(BusUnavailable, match="Connection refused"):
            await bus.open()
        in_time(await each_fails(bus, n, 200, timeout=2), 200, Mentions("connection", 2))


async def test_publish_to_unresponsive_host_times_out(rabbit: RabbitMQ, n: Names):
    async with far(rabbit) as it:
        it.proxy.stall()
        reopened = 0

        async def link() -> None:
            nonlocal reopened
            while True:
                error, _ = await failing(it.bus.open(timeout=0.3))
                assert str(error) == Mentions("AMQP")
                reopened += 1

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(link)
            in_time(await each_fails(it.bus, n, 200, timeout=2), 200, Mentions("connection"))
            tasks.cancel_scope.cancel()
        assert reopened >= 3
        it.proxy.resume()
        await it.left_nothing_behind()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stall", "half_open"])
async def test_publish_on_dead_connection_times_out_without_leaking_memory(rabbit: RabbitMQ, n: Names, how: str):
    async with far(rabbit, n) as it:
        await send(it.bus, n, b"before")
        getattr(it.proxy, how)()
        tracemalloc.start()
        outcomes = await each_fails(it.bus, n, 200, size=65_536, timeout=2)
        in_time(outcomes, 200, Mentions("2 s"))
        sent = [text for text, _ in outcomes if text == Mentions("confirm", 2)]
        assert sent  # The number depends on the machine's speed. The other messages were not sent at all.
        assert how == "half_open" or len(sent) < 200
        gc.collect()
        held, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert held < 3_000_000  # The message bodies total 13 MB.
        assert it.bus.is_open
        it.proxy.cut()
        with anyio.fail_after(5):
            await it.bus.wait_lost()
        it.proxy.resume()
        await it.bus.open()
        await send(it.bus, n, b"after")


async def test_messages_beyond_in_flight_limit_are_all_confirmed(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        async with anyio.create_task_group() as tasks:
            for _ in range(UNCONFIRMED_MAX + 500):
                tasks.start_soon(partial(it.bus.publish, n("x"), "k", Message(b"1"), timeout=60))
        assert (await it.bus.inspect(n("q"))).ready == UNCONFIRMED_MAX + 500


# -- lost connections


async def test_connection_loss_notifies_all_waiters_once_and_immediately(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        reasons, told = list[str](), list[tuple[str, float]]()
        ticks = 0

        async def sibling() -> None:
            nonlocal ticks
            while True:
                await anyio.sleep(0.01)
                ticks += 1

        async def pending(operation) -> None:
            error, _ = await failing(operation)
            told.append((str(error), anyio.current_time()))

        inbox = Inbox()
        await it.bus.consume(n("q"), inbox, prefetch=10, on_lost=reasons.append)
        await send(it.bus, n, b"1")
        held = await inbox.one()
        it.proxy.stall()
        with anyio.fail_after(DEADLINE_S):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(sibling)
                async with anyio.create_task_group() as waiting:
                    for size in (10, 1_000_000):
                        for _ in range(20):
                            waiting.start_soon(pending, it.bus.publish(n("x"), "k", Message(bytes(size)), timeout=9))
                    waiting.start_soon(pending, it.bus.inspect(n("q")))
                    waiting.start_soon(pending, it.bus.consume(n("q"), Inbox(), prefetch=1, on_lost=reasons.append))
                    await anyio.wait_all_tasks_blocked()  # All operations are in flight.
                    assert told == []
                    cut_at = anyio.current_time()
                    assert it.proxy.cut() == 2
                    reason = await it.bus.wait_lost()
                assert [at - cut_at < 0.3 for _, at in told] == [True] * 42
                assert all(text == Mentions("lost") for text, _ in told)
                ticked = ticks
                await eventually(lambda: ticks > ticked + 3)
                tasks.cancel_scope.cancel()
        assert "reset" in reason
        assert reasons == [reason]
        await held.ack()
        assert it.bus.stats.stale_settles == 1
        it.proxy.resume()
        await it.bus.open()
        await it.bus.consume(n("q"), inbox, prefetch=10)
        assert (await inbox.one()).redelivered
        assert it.bus.stats.connections == 2


async def test_connection_loss_under_load_is_reported_and_recovered(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        confirmed, inbox = 0, Inbox()

        async def publisher() -> None:
            nonlocal confirmed
            while True:
                await it.bus.publish(n("x"), "k", Message(b"x" * 500))
                confirmed += 1

        for round_ in range(1, 6):
            await it.bus.open()
            await it.bus.consume(n("q"), inbox, prefetch=50)
            async with anyio.create_task_group() as tasks:
                for _ in range(10):
                    tasks.start_soon(failing, publisher())
                await eventually(lambda round_=round_: confirmed > 50 * round_)
                for delivery in inbox.deliveries:
                    await delivery.ack()
                inbox.deliveries.clear()
                it.proxy.cut()
        assert it.bus.stats.connections == 5


# -- connections that fail silently


async def test_missed_heartbeats_detect_unresponsive_broker(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n, heartbeat_s=1) as it:
        reasons = list[str]()
        await it.bus.consume(n("q"), Inbox(), prefetch=1, on_lost=reasons.append)
        it.proxy.stall()
        stalled_at = anyio.current_time()
        with anyio.fail_after(7):  # three heartbeats
            reason = await it.bus.wait_lost()
        assert anyio.current_time() - stalled_at > 2
        assert reasons == [reason] == ["the broker missed too many heartbeats"]
        with anyio.fail_after(5):
            await it.bus.close()
        it.proxy.resume()
        await it.left_nothing_behind()


@pytest.mark.slow
async def test_idle_connection_stays_open(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n, heartbeat_s=1) as it:
        with anyio.move_on_after(6):
            await it.bus.wait_lost()
        assert it.bus.is_open
        await send(it.bus, n, b"still here")


@pytest.mark.parametrize(("is_metered", "idle_s"), [(False, 2), (True, 65)])
async def test_socket_options_detect_unreachable_host(rabbit: RabbitMQ, n: Names, is_metered: bool, idle_s: int):
    async with far(rabbit, n, timings=Timings(is_metered=is_metered)) as it:
        ours = [each for each in psutil.Process().net_connections("tcp") if each.raddr[1:] == (it.proxy.port,)]
        assert len(ours) == 2
        for connection in ours:
            with socket.socket(fileno=os.dup(connection.fd)) as sock:
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 4000
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == idle_s


# -- several hosts


async def test_host_whose_connection_was_lost_is_tried_last(rabbit: RabbitMQ):
    """The host may be down, in which case trying it first would waste two seconds."""
    async with quiet(), TcpProxy.to("127.0.0.1", rabbit.port) as one, TcpProxy.to("127.0.0.1", rabbit.port) as two:
        url = through(one, rabbit.amqp_url).replace(f":{one.port}", f":{one.port},127.0.0.1:{two.port}")
        bus = AmqpBus(url)
        await bus.open()
        gone, other = (one, two) if one.connections else (two, one)
        gone.cut()
        await bus.wait_lost()
        gone.stall()
        began = anyio.current_time()
        await bus.open()
        assert anyio.current_time() - began < 1.9  # An unresponsive host would add 2 s.
        assert other.connections == 2
        await bus.close()


async def reopened_onto(rabbit: RabbitMQ, bus: AmqpBus, one: TcpProxy, two: TcpProxy) -> TcpProxy:
    """Drop the current connection, and return the proxy of the host that the bus reconnects to."""
    gone = one if one.connections else two
    gone.cut()
    await bus.wait_lost()
    await bus.open()
    return one if one.connections else two


async def test_unconfirmed_first_publish_triggers_failover_but_not_twice_in_a_row(rabbit: RabbitMQ, n: Names):
    async with quiet(), TcpProxy.to("127.0.0.1", rabbit.port) as one, TcpProxy.to("127.0.0.1", rabbit.port) as two:
        url = through(one, rabbit.amqp_url).replace(f":{one.port}", f":{one.port},127.0.0.1:{two.port}")
        bus = AmqpBus(url)
        await bus.open()
        await bus.declare(work(n))
        await send(bus, n, b"before")
        for again in (True, False, True):
            silent = await reopened_onto(rabbit, bus, one, two)
            silent.stall()
            error, _ = await failing(bus.publish(n("x"), "k", Message(b"1"), timeout=FIRST_CONFIRM_S + 1))
            assert isinstance(error, BusUnavailable)
            if again:
                assert str(error) == Mentions(5)
                assert not bus.is_open
                await bus.open()
                assert (one if silent is two else two).connections == 2
                silent.resume()
                await eventually(lambda it=silent: it.connections == 0)
            else:  # The next host is unresponsive too.
                assert str(error) == Mentions(6)
                assert bus.is_open
                silent.resume()
                await send(bus, n, b"between")
        await send(bus, n, b"after")
        await bus.close()


@pytest.mark.slow
async def test_busy_publisher_fails_over_if_queue_leader_blocks_its_new_channel(rabbit: RabbitMQ, n: Names):
    """The broker keeps reading and replies to checkpoints, but the stall must not be mistaken for a slow upload."""
    name = f'rabbit_misc:r(<<"{VHOST}">>, queue, <<"{n("q")}">>)'
    leader = f"amqqueue:get_pid(element(2, rabbit_amqqueue:lookup({name})))"
    message = Message(bytes(CHECKPOINT_BYTES // 4))
    async with far(rabbit, n) as it:
        it.proxy.cut()
        await it.bus.wait_lost()
        await it.bus.open()
        await rabbit.ctl("eval", f"sys:suspend({leader}).")
        try:
            async with anyio.create_task_group() as tasks:
                for _ in range(20):
                    tasks.start_soon(failing, it.bus.publish(n("x"), "k", message, timeout=2 * FIRST_CONFIRM_S))
        finally:
            await rabbit.ctl("eval", f"sys:resume({leader}).")
        assert not it.bus.is_open
        assert await it.bus.wait_lost() == Mentions("confirm", 5)


@pytest.mark.slow
async def test_late_confirm_of_expendable_message_keeps_shared_connections(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        it.proxy.cut()
        await it.bus.wait_lost()
        await it.bus.open()
        it.proxy.stall()
        it.bus.send(n("x"), "k", Message(b"result"))
        report = Message(b"report", persistent=False)
        await failing(it.bus.publish(n("x"), "k", report, mandatory=False, timeout=FIRST_CONFIRM_S + 1))
        assert it.bus.is_open


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["a confirm", "a return", "a channel error"])
async def test_no_failover_if_host_responds_to_first_message(rabbit: RabbitMQ, n: Names, answer: str):
    async with quiet(), TcpProxy.to("127.0.0.1", rabbit.port) as one, TcpProxy.to("127.0.0.1", rabbit.port) as two:
        url = through(one, rabbit.amqp_url).replace(f":{one.port}", f":{one.port},127.0.0.1:{two.port}")
        bus = AmqpBus(url)
        await bus.open()
        await bus.declare(work(n))
        now = await reopened_onto(rabbit, bus, one, two)
        with suppress(Unroutable):
            exchange = n("missing" if answer == "a channel error" else "x")
            await bus.publish(exchange, "k" if answer == "a confirm" else "nobody", Message(b"1"))
        now.stall()
        error, _ = await failing(bus.publish(n("x"), "k", Message(b"2"), timeout=FIRST_CONFIRM_S + 1))
        assert str(error) == Mentions(6)
        assert bus.is_open
        now.resume()
        await bus.close()


async def test_reconnect_tries_last_working_host_first_and_then_fails_over(rabbit: RabbitMQ):
    async with quiet(), TcpProxy.to("127.0.0.1", rabbit.port) as one, TcpProxy.to("127.0.0.1", rabbit.port) as two:
        url = through(one, rabbit.amqp_url).replace(f":{one.port}", f":{one.port},127.0.0.1:{two.port}")
        bus = AmqpBus(url)
        await bus.open()
        first, second = (one, two) if one.connections else (two, one)
        assert (first.connections, second.accepted) == (2, 0)
        for _ in range(5):
            await bus.close()
            await bus.open()
        assert second.accepted == 0
        first.refusing = True
        first.cut()
        await bus.wait_lost()
        began = anyio.current_time()
        await bus.open()
        assert anyio.current_time() - began < 1.9  # An unresponsive host would add 2 s.
        assert second.connections == 2
        first.refusing = False
        await bus.close()
        await bus.open()
        assert (first.connections, second.connections) == (0, 2)
        await bus.close()


async def test_each_unresponsive_host_delays_connecting_by_two_seconds(rabbit: RabbitMQ):
    async with quiet(), TcpProxy.to("127.0.0.1", rabbit.port) as silent:
        silent.stall()
        good = f"127.0.0.1:{rabbit.port}"
        bus = AmqpBus(rabbit.amqp_url.replace(good, f"127.0.0.1:{silent.port},{good}"))
        bus._connector._last_host = 0
        began = anyio.current_time()
        await bus.open(timeout=10)
        assert 1.9 < anyio.current_time() - began < 8
        await bus.close()


async def test_error_lists_every_host_when_all_are_down(rabbit: RabbitMQ):
    async with quiet(), TcpProxy.to("127.0.0.1", rabbit.port) as silent, TcpProxy.to("127.0.0.1", 1) as resetting:
        silent.stall()
        hosts = ["127.0.0.1:1", f"127.0.0.1:{silent.port}", f"127.0.0.1:{resetting.port}"]
        error, took = await failing(AmqpBus(f"amqp://u:secret@{','.join(hosts)}/v").open(timeout=1))
        assert took < 8
        assert all(f" {host}: " in str(error) for host in hosts), error
        assert "\n" not in str(error)
        assert "secret" not in str(error)


# -- races between opening and closing


@pytest.mark.slow
async def test_cancelled_open_leaks_no_connection(rabbit: RabbitMQ):
    async with far(rabbit) as it:
        it.proxy.link.round_trip_s = 0.04
        began = anyio.current_time()
        await it.bus.open()
        whole_s = anyio.current_time() - began
        await it.bus.close()
        finished = 1
        for stage in range(20):
            with anyio.move_on_after(whole_s * stage / 20) as scope:
                await it.bus.open()
            finished += not scope.cancelled_caught
            await it.bus.close()
            await it.left_nothing_behind()
        assert it.bus.stats.connections == finished < 20


async def test_timed_out_open_leaks_no_connection(rabbit: RabbitMQ):
    async with far(rabbit) as it:
        it.proxy.link.round_trip_s = 0.04
        for step in range(1, 12):
            if step < 6:
                await failing(it.bus.open(timeout=step * 0.03))
            else:
                with suppress(BusUnavailable):
                    await it.bus.open(timeout=step * 0.03)
            await it.bus.close()
            await it.left_nothing_behind()


async def test_concurrent_opens_connect_once(rabbit: RabbitMQ):
    async with far(rabbit) as it:
        async with anyio.create_task_group() as tasks:
            for _ in range(5):
                tasks.start_soon(it.bus.open)
        assert (it.proxy.accepted, it.bus.stats.connections) == (2, 1)


async def test_bus_closed_during_open_stays_closed(rabbit: RabbitMQ):
    async with far(rabbit) as it:
        it.proxy.link.round_trip_s = 0.04
        for step in range(8):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(failing, it.bus.open())
                await anyio.sleep(step * 0.02)
                await it.bus.close()
            assert not it.bus.is_open
            await it.left_nothing_behind()


async def test_close_fails_publishes_awaiting_confirm(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        it.proxy.half_open()
        async with anyio.create_task_group() as tasks:
            for _ in range(5):
                tasks.start_soon(failing, it.bus.publish(n("x"), "k", Message(b"1"), timeout=9))
            await anyio.wait_all_tasks_blocked()  # The publishes are in flight.
            began = anyio.current_time()
            await it.bus.close()
        assert anyio.current_time() - began < 5  # The timeout is 9 s. The unanswered close takes 1 s.
        assert await it.bus.wait_lost() == Mentions("client")


async def test_cancelled_close_still_closes_connection(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        it.proxy.stall()
        with anyio.move_on_after(0.05) as scope:
            await it.bus.close()
        assert scope.cancelled_caught
        assert not it.bus.is_open
        it.proxy.resume()
        await it.left_nothing_behind()


async def test_every_reconnect_wakes_callers_waiting_for_the_connection(rabbit: RabbitMQ, n: Names):
    async with far(rabbit, n) as it:
        for _ in range(3):
            await it.bus.close()
            async with anyio.create_task_group() as tasks:
                for _ in range(3):
                    tasks.start_soon(it.bus.wait_open)
                    tasks.start_soon(send, it.bus, n, b"waited")
                await anyio.wait_all_tasks_blocked()
                await it.bus.open()
        await eventually(lambda: it.bus.stats.published == 9)
