"""Starts and stops that are interrupted by a lost connection, an error, a cancellation or another start or stop."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import anyio.from_thread
import pytest

from fogactors import QueueTask, TaskQueue
from fogactors.core import ActorExited, Events
from fogactors.errors import AskTimeout, BusUnavailable, CallLost, CallTimeout, NoSuchService, QueueMissing
from fogactors.features.messaging import EventBus, RPCClient, RPCServer, Session, embedded_broker
from fogactors.tasks.worker import EXECUTOR
from fogactors.testing import EventRecorder
from fogactors.util.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire import Topology
from fogactors.wire.work import work_queue
from tests.support.backend import OpenBackend
from tests.support.polling import eventually

from .support import DEADLINE_S, Got, word

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


def is_stopping(session: Session, id_: str) -> bool:
    nodes = list(session.actors.tree())
    for node in nodes:
        nodes.extend(node.children)
    return any(node.id == id_ and node.state == "stopping" for node in nodes)


async def lies_there(session: Session, queue: str, count: int) -> bool:
    info = await session.bus.inspect(queue)
    return (info.ready, info.consumers) == (count, 0)


class Hangs:
    """An event or task handler that never returns."""

    def __init__(self) -> None:
        self.got = Got()

    async def hear(self, item: Any) -> None:
        self.got.add(item.data)
        await anyio.sleep_forever()


# -- lost connections


@pytest.mark.slow_on_servers
async def test_subscription_ended_during_outage_is_not_restored(open_backend: OpenBackend):
    async with open_backend() as backend, EventBus(backend.url, source="shop", events=Events()) as bus:
        s, hangs, recorder = word(), Hangs(), EventRecorder(bus.session.events)
        subscription = await bus.subscribe(f"{s}.#", hangs.hear, group="a")
        await bus.publish(f"{s}.one", 1)
        await hangs.got.wait(1)
        with anyio.fail_after(
            DEFAULT_TIMINGS.event_drain_s - 1
        ):  # Losing the connection ends the drain, because deliveries can no longer be settled.
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(subscription.unsubscribe)
                await eventually(lambda: is_stopping(bus.session, subscription.id), "it drains")
                backend.cut()
                await recorder.wait_for(ActorExited, path="shop/link")
            await bus.publish(f"{s}.two", 2)
        await eventually(partial(lies_there, bus.session, subscription.queue, 2), "nobody reads it")
        assert hangs.got.all == [1]
        again = Got()
        await bus.subscribe(f"{s}.#", again.hear, group="a")
        await again.wait(2)


@pytest.mark.slow_on_servers
async def test_worker_stops_while_connection_is_lost(open_backend: OpenBackend):
    async with open_backend() as backend, TaskQueue(backend.url, word(), store=backend.store, events=Events()) as queue:
        got, may_finish, recorder = Got(), anyio.Event(), EventRecorder(queue.session.events)

        @queue.handler("t")
        async def slow(task: QueueTask[int]) -> int:
            got.add(task.data)
            await may_finish.wait()
            return task.data

        await queue.start(drain_s=DEADLINE_S)
        running = await queue.submit("t", 1)
        await got.wait(1)
        with anyio.fail_after(DEADLINE_S - 1):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(queue.stop)
                await eventually(lambda: is_stopping(queue.session, EXECUTOR), "it drains")
                backend.cut()
                await recorder.wait_for(ActorExited, where=lambda each: each.path.endswith("/link"))
                may_finish.set()
            assert await running.result(timeout=DEADLINE_S) == 1  # The drain continued without a connection.
            later = await queue.submit("t", 2)
        await eventually(partial(lies_there, queue.session, work_queue(queue.name), 2), "nobody works")
        assert got.all == [1]
        await queue.start()  # The worker has stopped, so it can restart.
        await later.result(timeout=DEADLINE_S)
        assert got.all == [1, 2]


async def test_server_stops_while_connection_is_lost(open_backend: OpenBackend):
    async with open_backend() as backend, Session.open(backend.url, "shop") as session:
        began, recorder, name = anyio.Event(), EventRecorder(session.events), word()
        async with RPCServer(session, name, drain_s=DEADLINE_S) as server, RPCClient(session) as client:

            @server.handler
            async def hangs(request: int) -> None:
                began.set()
                await anyio.sleep_forever()

            await server.start()
            async with anyio.create_task_group() as tasks:

                async def call() -> None:
                    with pytest.raises(CallLost):
                        await client.call(name, 1)

                tasks.start_soon(call)
                await began.wait()
                with anyio.fail_after(DEADLINE_S - 1):
                    tasks.start_soon(server.stop)
                    await eventually(lambda: is_stopping(session, f"rpc-server-{name}"), "it drains")
                    backend.cut()
                    await recorder.wait_for(ActorExited, path="shop/link")
                    await session.bus.wait_open()
            with pytest.raises(NoSuchService):
                await client.call(name, 1, timeout=DEADLINE_S)


# -- concurrent stops


async def test_closing_bus_stops_all_subscriptions_concurrently():
    url, hangs = f"memory://{word()}", Hangs()
    async with EventBus(url, source="shop", events=Events()) as bus:
        bus.session.timings = Timings(event_drain_s=2.0)
        for number in range(4):
            await bus.subscribe(f"{number}.#", hangs.hear, group="a")
            await bus.publish(f"{number}.one")
        await hangs.got.wait(4)
        began = anyio.current_time()
    assert anyio.current_time() - began < 6
    assert [each.ready for each in embedded_broker(url).depths().values() if each.ready] == [1] * 4
    assert len(hangs.got.all) == 4


# -- errors


async def test_failed_unsubscribe_can_be_retried(monkeypatch: pytest.MonkeyPatch):
    async with EventBus(f"memory://{word()}", source="shop", events=Events()) as bus:
        s, got, deletes = word(), Got(), list[str]()
        delete = bus.session.bus.delete

        async def fails_once(queue: str) -> None:
            deletes.append(queue)
            if len(deletes) == 1:
                raise BusUnavailable("as asked")
            await delete(queue)

        monkeypatch.setattr(bus.session.bus, "delete", fails_once)
        subscription = await bus.subscribe(f"{s}.#", got.hear, group="a")
        with pytest.raises(BusUnavailable, match="as asked"):
            await subscription.unsubscribe(forget=True)
        for _ in range(2):  # The retry succeeds, and a further call does nothing.
            await subscription.unsubscribe(forget=True)
        assert deletes == [subscription.queue] * 2
        with pytest.raises(QueueMissing):
            await bus.session.bus.inspect(subscription.queue)


async def test_repeated_unsubscribe_does_not_affect_new_subscription(
    monkeypatch: pytest.MonkeyPatch,
):
    async with EventBus(f"memory://{word()}", source="shop", events=Events()) as bus:
        s, got = word(), Got()

        async def refuses(queue: str) -> None:
            raise BusUnavailable("as asked")

        subscription = await bus.subscribe(f"{s}.#", got.hear, group="a")
        with monkeypatch.context() as patch:
            patch.setattr(bus.session.bus, "delete", refuses)
            with pytest.raises(BusUnavailable):
                await subscription.unsubscribe(forget=True)
        await bus.subscribe(f"{s}.#", got.hear, group="a")
        await subscription.unsubscribe(forget=True)
        await bus.publish(f"{s}.one")
        await got.wait(1)


async def test_timed_out_stop_can_be_retried(monkeypatch: pytest.MonkeyPatch):
    async with TaskQueue(f"memory://{word()}", "t", events=Events()) as queue:
        hangs = Hangs()
        queue.register_handler("t", hangs.hear)
        await queue.start(drain_s=0)

        async def no_answer(id_: str) -> None:
            raise AskTimeout("as asked")

        with monkeypatch.context() as patch:
            patch.setattr(queue.session, "stop_independent", no_answer)
            with pytest.raises(AskTimeout):
                await queue.stop()
        await queue.submit("t", 1)
        await hangs.got.wait(1)  # The worker is still running, so the error was correct.
        for _ in range(2):  # The retry stops the worker, and a further call does nothing.
            await queue.stop()
        await queue.submit("t", 2)
        await queue.start(drain_s=0)
        await hangs.got.wait(2)


# -- cancellation


async def test_cancelled_subscribe_leaves_no_subscription(monkeypatch: pytest.MonkeyPatch):
    async with EventBus(f"memory://{word()}", source="shop", events=Events()) as bus:
        s, got, asked, go = word(), Got(), anyio.Event(), anyio.Event()
        declare = bus.session.bus.declare

        async def slow(topology: Topology) -> None:
            await declare(topology)
            asked.set()
            await go.wait()

        async def subscribe() -> None:
            await bus.subscribe(f"{s}.#", got.hear, group="a")

        monkeypatch.setattr(bus.session.bus, "declare", slow)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(subscribe)
            await asked.wait()
            tasks.cancel_scope.cancel()
        go.set()
        await bus.publish(f"{s}.one", 1)
        info = await bus.session.bus.inspect(f"events.a.{s}.#")
        assert (info.ready, info.consumers) == (1, 0)
        assert got.all == []
        await subscribe()
        assert [event.data for event in await got.wait(1)] == [1]


# -- functions that are cancelled


@pytest.mark.real_time
async def test_sync_handler_is_cancelled_when_caller_times_out(open_backend: OpenBackend):
    ended = list[bool]()

    def work(endless: bool) -> str:
        try:
            while endless:
                anyio.from_thread.run(anyio.sleep, 0.01)
        finally:
            ended.append(endless)
        return "done"

    async with open_backend() as backend, RPCServer(backend.url, f"{word()}.rpc", concurrency=1) as server:
        server.register_handler(work)
        await server.start()
        async with RPCClient(backend.url) as client:
            with pytest.raises(CallTimeout):
                await client.call(server.service, True, timeout=1.5)
            await eventually(lambda: ended == [True], "the end of the function")
            assert await client.call(server.service, False) == "done"  # its thread is free again


async def test_handler_cancelling_its_own_asyncio_task_does_not_block_later_calls(open_backend: OpenBackend):
    async def work(cancels: bool) -> str:
        if cancels:
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
        return "done"

    async with open_backend() as backend, RPCServer(backend.url, f"{word()}.rpc", concurrency=1) as server:
        server.register_handler(work)
        await server.start()
        async with RPCClient(backend.url) as client:
            assert [await client.call(server.service, cancels, timeout=5) for cancels in (True, True, False)]


async def test_event_is_redelivered_if_handler_ignores_unsubscribe(open_backend: OpenBackend):
    s, got = word(), Got()

    async def hear(event: Any) -> None:
        got.add(event.attempt)
        if len(got.all) == 1:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(DEADLINE_S)

    async with open_backend() as backend, EventBus(backend.url, source="shop") as bus:
        bus.session.timings = Timings(event_drain_s=0.1)
        subscription = await bus.subscribe(f"{s}.#", hear, group="a")
        await bus.publish(f"{s}.one", 1)
        await got.wait(1)
        await subscription.unsubscribe()
        await bus.subscribe(f"{s}.#", hear, group="a")
        await got.wait(2)
        assert got.all == [1, 1]
