"""Features specific to `TaskQueue`. tests/behavior covers what it shares with the other task APIs."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import anyio
import anyio.from_thread
import pytest
from msgspec import Struct

from fogactors import Handle, QueueTask, RetryPolicy, TaskQueue
from fogactors.bus import Message
from fogactors.bus.commands import CommandClient
from fogactors.core import Events
from fogactors.errors import (
    ConfigError,
    SpecError,
    TaskFailed,
    TopologyMismatch,
    UsageError,
    WireError,
)
from fogactors.features.messaging import EventBus, correlated, correlation_id
from fogactors.tasks.events import MessageRetried
from fogactors.testing import EventRecorder
from fogactors.wire import Exchange, Topology
from fogactors.wire.topology import TASK_QUEUES
from fogactors.wire.work import declared_work, work_queue
from tests.features.messaging.support import DEADLINE_S, Got, word
from tests.support.backend import Backend, OpenBackend
from tests.support.errors import raises
from tests.support.polling import eventually, reported

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


@asynccontextmanager
async def queue_at(backend: Backend, name: str, **options: Any) -> AsyncIterator[TaskQueue]:
    async with TaskQueue(backend.url, name, **{"store": backend.store, **options}) as queue:
        yield queue


class Gate:
    """A handler that records its tasks and blocks until released."""

    def __init__(self) -> None:
        self.got = Got()
        self.open = anyio.Event()

    async def __call__(self, task: QueueTask[Any]) -> Any:
        self.got.add(task.data)
        await self.open.wait()
        return task.data


# -- from submit to result


async def test_worker_runs_task_and_returns_result(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as queue, queue_at(backend, queue.name) as worker:
        seen = Got()

        @worker.handler("research_paper")
        async def research(task: QueueTask[dict[str, str]]) -> dict[str, Any]:
            seen.add(task)
            return {"results": [task.data["query"]]}

        handle = await queue.submit("research_paper", {"query": "print failures"}, priority=7, max_retries=2)
        await worker.start()
        assert await handle.result(timeout=DEADLINE_S) == {"results": ["print failures"]}
        (task,) = seen.all
        assert (task.task_id, task.task_type, task.data) == (handle, "research_paper", {"query": "print failures"})
        assert (task.priority, task.retry_count, task.max_retries, task.queue) == (7, 0, 2, queue.name)
        assert abs(task.submitted - datetime.now(UTC)) < timedelta(minutes=1)
        assert task.correlation_id == handle
        outcome = await handle.outcome(timeout=1)
        assert (outcome.state, outcome.attempts, outcome.worker) == ("succeeded", 1, f"{worker.source}/{queue.name}")


async def _echo(task: QueueTask[Any]) -> Any:
    return task.data


async def test_tasks_wait_for_the_first_worker(open_backend: OpenBackend):
    name = word()
    async with open_backend() as backend:
        async with queue_at(backend, name) as queue:
            handle = await queue.submit("echo", 1)
            assert await queue.size() == 1
        async with queue_at(backend, name) as worker:
            worker.register_handler("echo", _echo)
            await worker.start()
            assert await worker.handle(handle).result(timeout=DEADLINE_S) == 1
            assert await worker.size() == 0


async def test_workers_share_tasks_only_within_their_queue(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as one, queue_at(backend, one.name) as two:
        gates = {"one": Gate(), "two": Gate()}
        async with queue_at(backend, word()) as other:
            others = Got()
            other.register_handler("t", others.hear)
            one.register_handler("t", gates["one"])
            two.register_handler("t", gates["two"])
            for each in (one, two, other):
                await each.start()
            for number in range(2):
                await one.submit("t", number)
            await eventually(lambda: all(len(gate.got.all) == 1 for gate in gates.values()), "each has one")
            await other.submit("t", "other")
            await others.wait(1)
            assert sorted(gates["one"].got.all + gates["two"].got.all) == [0, 1]
            for gate in gates.values():
                gate.open.set()


# -- handlers


class Paper(Struct):
    query: str
    limit: int = 10


@dataclass
class Found:
    at: datetime


@pytest.mark.real_time
async def test_data_and_results_are_typed_by_annotation(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word(), unknown_for_s=0) as queue:
        at = datetime(2026, 1, 2, tzinfo=UTC)

        @queue.handler("paper")
        async def paper(task: QueueTask[Paper]) -> Found:
            assert task.data == Paper("x")
            return Found(at)

        class Service:
            def found(self, task: QueueTask[Found]) -> datetime:
                return task.data.at

        queue.register_handler("found", Service().found)
        queue.register_handler("typed", lambda task: task.data.isoformat(), data_type=datetime)
        await queue.start()
        handle = await queue.submit("paper", Paper("x"))
        assert await handle.result(timeout=DEADLINE_S, returns=Found) == Found(at)
        assert await (await queue.submit("found", Found(at))).result(timeout=DEADLINE_S, returns=datetime) == at
        assert await (await queue.submit("typed", at)).result(timeout=DEADLINE_S) == at.isoformat()
        wrong = await queue.submit("paper", {"query": 7})
        with raises(TaskFailed, "Expected `str`, got `int`"):
            await wrong.result(timeout=DEADLINE_S)


@pytest.mark.real_time
async def test_any_callable_can_handle_tasks():
    async with TaskQueue(f"memory://{word()}", "t") as queue:

        async def named(name: str, task: QueueTask[Any]) -> str:
            return name

        class Doubles:
            async def __call__(self, task: QueueTask[int]) -> int:
                return task.data * 2

        queue.register_handler("partial", partial(named, "partial"))
        queue.register_handler("object", Doubles())
        queue.register_handler("lambda", lambda task: named("lambda", task))
        await queue.start(concurrency=3)
        results = {name: await queue.submit(name, 4, max_retries=0) for name in ("partial", "object", "lambda")}
        assert await results["partial"].result(timeout=DEADLINE_S) == "partial"
        assert await results["object"].result(timeout=DEADLINE_S) == 8
        assert await results["lambda"].result(timeout=DEADLINE_S) == "lambda"


@pytest.mark.real_time
async def test_tasks_and_events_propagate_correlation_id(open_backend: OpenBackend):
    async with (
        open_backend() as backend,
        queue_at(backend, word()) as queue,
        EventBus(backend.url, source="shop") as bus,
    ):
        s, heard, told = word(), Got(), Got()

        @queue.handler("first")
        async def first(task: QueueTask[Any]) -> None:
            await queue.submit("second")

        @queue.handler("second")
        def second(task: QueueTask[Any]) -> None:
            heard.add_from_thread((task.correlation_id, correlation_id()))
            anyio.from_thread.run(bus.publish, f"{s}.done")

        await bus.subscribe(f"{s}.#", told.hear)
        await queue.start()
        with correlated("request-7"):
            await queue.submit("first")
        (event,) = await told.wait(1)
        assert event.correlation_id == "request-7"
        assert heard.all == [("request-7", "request-7")]
        assert event.causation_id not in (None, "request-7")


# -- priorities


async def test_tasks_run_by_priority_then_in_submission_order(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as queue:
        order = Got()

        @queue.handler("t")
        async def handle(task: QueueTask[int]) -> None:
            order.add((task.priority, task.data))
            await eventually(lambda: queue.session.bus.stats.delivered >= 9, "all tasks are delivered")
            await anyio.sleep(0.02)  # Let the executor enqueue the deliveries before it chooses the next task.

        for number, priority in enumerate((0, 3, 5, 4, 7, 10, 6, 8, 1)):
            await queue.submit("t", number, priority=priority)
        await queue.start(prefetch=9)
        await order.wait(9)
        first, rest = order.all[0], order.all[1:]
        expected = [(7, 4), (10, 5), (8, 7), (5, 2), (4, 3), (6, 6), (0, 0), (3, 1), (1, 8)]
        expected.remove(first)  # The first task starts on arrival, and the queues can open in any order.
        assert rest == expected


async def test_high_priority_task_overtakes_queued_low_priority_tasks(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as queue:
        order = Got()

        @queue.handler("t")
        async def handle(task: QueueTask[str]) -> None:
            order.add(task.data)
            await anyio.sleep(0.01)

        concurrency = 3
        for _ in range(60):
            await queue.submit("t", "low", priority=0)
        await queue.start(concurrency=concurrency)
        await order.wait(6)
        started = len(order.all)
        await queue.submit("t", "high", priority=9)
        submitted = len(order.all)
        await eventually(lambda: "high" in order.all, "it started")
        # Allow for tasks that started during the submit, plus one for each slot that was busy on arrival.
        assert order.all.index("high") - submitted <= concurrency
        assert started < 60


@pytest.mark.slow_on_servers
async def test_low_priority_tasks_are_not_starved_by_high_priority_backlog(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as queue:
        order = Got()

        @queue.handler("t")
        async def handle(task: QueueTask[str]) -> None:
            order.add(task.data)
            await anyio.sleep(0.05)

        for number in range(90):
            await queue.submit("t", *(("low", 0) if number < 30 else ("high", 9)))
        await queue.start(concurrency=2, prefetch=4)
        await order.wait(44)
        lows = order.all[4:44].count("low")  # the first few start before all queues are open
        assert 3 <= lows <= 10  # Expect four, or more if the broker delivers slowly.


@asynccontextmanager
async def levels_at(backend: Backend, name: str) -> AsyncIterator[TaskQueue]:
    """Yield a queue with priority levels. If the broker is too old, check the error and skip the test."""
    async with queue_at(backend, word()) as queue:
        version = queue.session.bus.version
    assert version >= (4, 0)
    if version < (4, 3):
        with raises(ConfigError, "RabbitMQ", 4.3, f"4.{version[1]}", "bands"):
            async with queue_at(backend, name, priority="levels"):
                raise AssertionError
        pytest.skip("levels are refused, as they should be")
    async with queue_at(backend, name, priority="levels") as queue:
        yield queue


async def test_priority_levels_are_strict(open_backend: OpenBackend):
    async with open_backend() as backend, levels_at(backend, word()) as queue:
        order = Got()

        @queue.handler("t")
        async def handle(task: QueueTask[int]) -> None:
            if task.data == 0 and task.retry_count == 0:
                raise ValueError
            order.add((task.priority, task.data))

        for number, priority in enumerate((0, 10, 3, 7, 3, 10, 4)):
            await queue.submit("t", number, priority)
        await eventually(lambda: _is(queue.size, 7), "all wait in one queue")
        await queue.start()
        await order.wait(7)
        # The failed task is retried a second later, after the others finish. `priority` keeps its submitted value.
        assert order.all == [(10, 1), (10, 5), (7, 3), (4, 6), (3, 2), (3, 4), (0, 0)]


@pytest.mark.slow_on_servers
async def test_delayed_high_priority_tasks_do_not_block_delayed_low_priority_task(open_backend: OpenBackend):
    async with open_backend() as backend, levels_at(backend, word()) as queue:
        order = Got()
        queue.register_handler("t", order.hear)
        await queue.start()
        began = anyio.current_time()
        await queue.submit("t", "low", 0, delay=4)
        for _ in range(4):
            await anyio.sleep(0.75)
            await queue.submit("t", "high", 10, delay=4)
        await eventually(lambda: any(task.data == "low" for task in order.all), "it has come")
        assert anyio.current_time() - began < 5.5


async def test_busy_worker_holds_no_more_than_its_prefetch(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as queue:
        gate = Gate()
        queue.register_handler("t", gate)
        for number in range(10):
            await queue.submit("t", number)
        await queue.start(concurrency=2, prefetch=3)
        await gate.got.wait(2)
        await eventually(lambda: _is(queue.size, 7), "three are here")
        gate.open.set()
        await gate.got.wait(10)
        assert gate.got.all == list(range(10))


async def _is(size: Any, wanted: int) -> bool:
    return await size() == wanted


# -- failures


async def test_handler_policy_sets_increasing_retry_delays():
    events = Events()
    recorder = EventRecorder(events)
    async with TaskQueue(f"memory://{word()}", "t", events=events) as queue:

        @queue.handler("policy", retry=RetryPolicy(first_s=1, factor=2, jitter=False))
        async def policy(task: QueueTask[Any]) -> None:
            raise OSError

        await queue.start()
        await queue.submit("policy", max_retries=2)
        await recorder.wait_for(MessageRetried, count=2, timeout=DEADLINE_S)
        assert [each.delay_s for each in recorder.of(MessageRetried)] == [1, 2]


async def test_task_without_handler_is_dead_lettered_with_reason(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word(), unknown_for_s=0) as queue:
        queue.register_handler("known", _echo)
        await queue.start()
        with raises(TaskFailed, queue.name, "unknown", "known"):
            await (await queue.submit("unknown")).result(timeout=DEADLINE_S)


async def test_task_of_new_type_waits_for_capable_worker(open_backend: OpenBackend):
    name = word()
    async with (
        open_backend() as backend,
        queue_at(backend, name, unknown_for_s=60) as old,
        queue_at(backend, name) as new,
    ):
        old.register_handler("known", _echo)
        await old.start()
        handle = await old.submit("new", 7)
        await eventually(lambda: _is_put_aside(handle), "the old worker does not know it")
        await old.stop()
        new.register_handler("new", _echo)
        await new.start()
        assert await handle.result(timeout=DEADLINE_S) == 7


async def _is_put_aside(handle: Handle[Any]) -> bool:
    status = await handle.status()
    return status.state == "waiting" and bool(status.note)


# -- idempotency


async def test_idempotency_keys_are_scoped_to_their_queue(open_backend: OpenBackend):
    async def submit(name: str) -> str:
        async with queue_at(backend, name) as queue:
            return await queue.submit("pay", idempotency_key="order-7")

    async with open_backend() as backend:
        name = word()
        assert await submit(name) == await submit(name) != await submit(word())


# -- control commands


async def test_worker_replies_to_pings_and_ignores_other_commands(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word(), source="node-7") as queue:
        queue.register_handler("t", _echo)
        await queue.start()
        orders = CommandClient(queue.session.bus)
        role = f"task-queue-{queue.name}"
        (reply,) = await orders.ask("ping", role=role, enough=bool)
        assert (reply.node, reply.role, reply.error) == ("node-7", role, None)
        assert await orders.ask("drain", role=role, wait_s=0.2) == []
        assert await (await queue.submit("t", 1)).result(timeout=DEADLINE_S) == 1
        await orders.close()


# -- no store, custom exchanges and other producers


@pytest.mark.services
@pytest.mark.parametrize("open_backend", ["rabbitmq"], indirect=True)  # A memory:// URL always has a store.
async def test_tasks_run_without_a_store_but_features_that_need_it_raise(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word(), store=None) as queue:
        got, gate = Got(), Gate()

        @queue.handler("fails")
        async def fails(task: QueueTask[Any]) -> None:
            got.add(task.retry_count)
            if task.retry_count == 0:
                raise ValueError

        queue.register_handler("waits", gate)
        await queue.start(concurrency=2)
        await queue.submit("fails")
        await got.wait(2)
        handle = await queue.submit("waits", "x")
        await gate.got.wait(1)
        assert (await reported(handle.status)).state == "running"
        for what in (handle.result(1), handle.cancel(), queue.submit("t", idempotency_key="k")):
            with raises(ConfigError, queue.name, "store"):
                await what
        gate.open.set()


@pytest.mark.slow_on_servers
async def test_task_queue_can_use_custom_exchange_and_predeclared_queue(open_backend: OpenBackend):
    async with open_backend() as backend:
        name, exchange = word(), f"{word()}.tasks"
        with raises(TopologyMismatch, exchange):
            async with queue_at(backend, name, exchange=exchange):
                raise AssertionError
        async with queue_at(backend, word()) as any_queue:
            await any_queue.session.bus.declare(Topology(exchanges=(Exchange(exchange, "direct"),)))
            with raises(TopologyMismatch, name, "actors.toml"):
                async with queue_at(backend, name, exchange=exchange, declared=True):
                    raise AssertionError
            topology = declared_work(name, exchange, max_length=5)
            for each in topology.queues:
                await backend.limit(each)
            await any_queue.session.bus.declare(topology)
        for declared in (True, False):
            async with queue_at(backend, name, exchange=exchange, declared=declared) as queue:
                runs = Got()

                @queue.handler("t")
                async def handle(task: QueueTask[Any], runs: Got = runs) -> Any:
                    runs.add(task.data)
                    if task.data == "fails" and task.retry_count == 0:
                        raise ValueError
                    return task.data

                await queue.start()
                handles = [
                    await queue.submit("t", data, priority=p) for data, p in (("low", 0), ("high", 9), ("fails", 5))
                ]
                later = await queue.submit("t", "later", delay=1)
                results = [await each.result(timeout=DEADLINE_S) for each in (*handles, later)]
                assert results == ["low", "high", "fails", "later"]
                assert len(runs.all) == 5


async def test_non_python_task_needs_only_required_fields(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as queue:
        got = Got()
        queue.register_handler("t", got.hear)
        await queue.start()
        key = work_queue(queue.name)
        body = b'{"schema":"task/1","id":"shell-1","name":"t","args":[1],"created":"2025-11-16T12:00:00Z","new":1}'
        await queue.session.bus.publish(TASK_QUEUES, key, Message(body))
        (task,) = await got.wait(1)
        assert (task.task_id, task.data, task.priority, task.max_retries) == ("shell-1", [1], 5, 0)
        assert await queue.handle("shell-1").result(timeout=DEADLINE_S) is None


# -- invalid usage


async def test_invalid_arguments_are_rejected_immediately(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word(), max_body=800) as queue:
        for priority in (-1, 11, 2.5):
            with raises(ConfigError, "priority", repr(priority)):
                await queue.submit("t", priority=priority)  # pyright: ignore[reportArgumentType]
        for options in ({"max_retries": -1}, {"delay": -1}, {"delay": math.nan}, {"time_limit": 0}, {"deadline": 0}):
            with pytest.raises(ConfigError, match=next(iter(options))):
                await queue.submit("t", **options)  # pyright: ignore[reportArgumentType]
        for wrong in ("", "a b", "x" * 201):
            with raises(ConfigError, code="invalid_name"):
                await queue.submit(wrong)
            with raises(ConfigError, code="invalid_name"):
                queue.register_handler(wrong, _echo)
        with raises(WireError, "JSON"):
            await queue.submit("t", object())
        with pytest.raises(ConfigError, match="time_limit"):
            await queue.submit("t", time_limit=100_000)
        with raises(UsageError, "@queue.handler"):
            await queue.start()
        with raises(ConfigError, "lambda"):
            queue.register_handler("t", lambda: None)  # pyright: ignore[reportArgumentType]
        with raises(ConfigError, 89940):
            queue.register_handler("t", _echo, time_limit=90000)
        queue.register_handler("t", _echo)
        with raises(ConfigError, code="duplicate"):
            queue.register_handler("t", _echo)
        with pytest.raises(ConfigError, match="concurrency"):
            await queue.start(concurrency=2, prefetch=1)
        await queue.start()
        with raises(SpecError, code="duplicate"):
            await queue.start()
        await queue.stop()
        await queue.stop()  # The worker is no longer running.
        await queue.start()


async def test_invalid_queue_is_rejected():
    for name in ("", "a b", ".a", "x" * 101, "tasks.high", "tasks.low"):
        with raises(ConfigError, code="invalid_name"):
            TaskQueue("memory://", name)
    for wrong in ({"priority": "strict"}, {"result_ttl_s": 0}, {"idempotency_ttl_s": math.inf}):
        with pytest.raises(ConfigError, match=next(iter(wrong))):
            TaskQueue("memory://", "t", **wrong)  # pyright: ignore[reportArgumentType]
    for store in ("http://x", ""):
        with raises(ConfigError, "redis://"):
            async with TaskQueue("memory://", "t", store=store):
                raise AssertionError
    with raises(UsageError, "async with"):
        await TaskQueue("memory://", "t").submit("t")
    with raises(UsageError, "async with"):
        await TaskQueue("memory://", "t").handle("x").status()
