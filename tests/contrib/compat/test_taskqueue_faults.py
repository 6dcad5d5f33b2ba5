"""Task queue failures, on both the embedded broker and RabbitMQ."""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import anyio
import pytest

from fogactors import QueueTask, TaskQueue
from fogactors.bus import Delivery, Message
from fogactors.core import Events
from fogactors.errors import BusUnavailable, QueueFull
from fogactors.tasks.deadletter import from_delivery
from fogactors.tasks.events import TaskFinished, TaskRequeued, TaskStarted
from fogactors.testing import EventRecorder, run_virtual
from fogactors.util.timings import Timings
from fogactors.wire import Queue
from fogactors.wire.messages import DeadLetter
from fogactors.wire.topology import DLQ, work_policy
from fogactors.wire.work import work_queue
from tests.features.messaging.support import DEADLINE_S, Got, word
from tests.support.backend import Backend, MemoryBackend, OpenBackend
from tests.support.polling import eventually

RECENTLY = datetime(2026, 1, 2, tzinfo=UTC)

WORKER = """
import sys
import anyio
from fogactors import QueueTask, TaskQueue

async def main(url, name, store):
    async with TaskQueue(url, name, store=store, source="mortal") as queue:

        @queue.handler("long")
        async def long(task: QueueTask[object]) -> None:
            print("began", task.task_id, flush=True)
            await anyio.sleep_forever()

        await queue.run()

anyio.run(main, *sys.argv[1:])
"""


@asynccontextmanager
async def queue_at(backend: Backend, name: str, **options: Any) -> AsyncIterator[tuple[TaskQueue, EventRecorder]]:
    events = Events()
    async with TaskQueue(backend.url, name, **{"store": backend.store, "events": events, **options}) as queue:
        yield queue, EventRecorder(events)


async def letters(queue: TaskQueue, count: int) -> list[DeadLetter]:
    """Return `count` dead letters of a queue. They remain in `dlq` because no reaper is running."""
    found: dict[str, DeadLetter] = {}

    def take(delivery: Delivery) -> None:
        letter = from_delivery(delivery, at=RECENTLY)
        if (letter.origin or "").startswith(work_queue(queue.name)):
            found[letter.id] = letter

    consumer = await queue.session.bus.consume(DLQ, take, prefetch=1000)
    await eventually(lambda: len(found) >= count, f"{count} dead letters")
    await consumer.close()
    return sorted(found.values(), key=lambda letter: letter.id)


@asynccontextmanager
async def mortal_worker(backend: Backend, name: str) -> AsyncIterator[tuple[anyio.Event, Callable[[], None]]]:
    """Run a worker whose task never finishes. Yield an event that is set when the task starts, and a kill function.

    The worker runs in a subprocess. With an in-process broker, dropping the connection simulates the crash instead.
    """
    began = anyio.Event()
    if isinstance(backend, MemoryBackend):
        with anyio.CancelScope() as scope:
            async with queue_at(backend, name, source="mortal") as (queue, _), anyio.create_task_group() as tasks:

                @queue.handler("long")
                async def long(task: QueueTask[Any]) -> None:
                    began.set()
                    await anyio.sleep_forever()

                await queue.start()

                def kill() -> None:
                    backend.broker.kill_connection(queue.session.name)
                    tasks.start_soon(queue.stop)  # Prevent the worker from reconnecting.

                yield began, kill
                scope.cancel()
        return
    command = [sys.executable, "-c", WORKER, backend.url, name, backend.store]
    async with await anyio.open_process(command, stderr=None) as process, anyio.create_task_group() as tasks:

        async def listen() -> None:
            assert process.stdout is not None
            await process.stdout.receive()
            began.set()

        tasks.start_soon(listen)
        try:
            yield began, lambda: os.kill(process.pid, signal.SIGKILL)
        finally:
            if process.returncode is None:  # A failed test must not wait for the worker, which never exits.
                process.kill()
        tasks.cancel_scope.cancel()


# -- workers that die


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.asyncio
async def test_task_reruns_after_worker_kill_and_finishes_once(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as (queue, recorder):
        async with mortal_worker(backend, queue.name) as (began, kill):
            handle = await queue.submit("long", 7)
            with anyio.fail_after(DEADLINE_S):
                await began.wait()

            @queue.handler("long")
            async def long(task: QueueTask[int]) -> int:
                assert task.retry_count == 0  # A crash does not count as a task failure.
                return task.data

            await queue.start()
            assert (await handle.status()).worker == f"mortal/{queue.name}"
            kill()
            assert await handle.result(timeout=DEADLINE_S) == 7
        await recorder.wait_for(TaskFinished, timeout=DEADLINE_S)  # The result is stored before the event is emitted.
        assert len(recorder.of(TaskFinished)) == 1
        assert await queue.size() == 0


@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.asyncio
async def test_task_that_crashes_worker_is_dead_lettered_and_others_finish(open_backend: OpenBackend, stored: bool):
    async with (
        open_backend() as backend,
        queue_at(backend, word(), store=backend.store if stored else None) as (queue, _),
    ):
        got, runs = Got(), Got()

        @queue.handler("t")
        async def handle(task: QueueTask[Any]) -> None:
            if task.data == "poison":
                runs.add(task.task_id)
                queue.session.independent_ref("executor").kill()
                await anyio.sleep_forever()
            got.add(task.data)

        handles = [await queue.submit("t", data) for data in (1, "poison", 2, 3)]
        await queue.start(concurrency=2)
        await eventually(lambda: set(got.all) == {1, 2, 3}, "the others are done")
        await eventually(lambda: len(runs.all) == 4, "it ran four times")
        await queue.session.bus.wait_open()
        (letter,) = await letters(queue, 1)
        assert (letter.reason, letter.task_id, letter.attempts) == ("worker_lost", handles[1], 4)


# -- the connection


@pytest.mark.slow
@pytest.mark.expensive
@pytest.mark.asyncio
async def test_no_submitted_task_is_lost_while_connections_break(open_backend: OpenBackend):
    name = word()
    async with (
        open_backend() as backend,
        queue_at(backend, name) as (queue, _),
        queue_at(backend, name) as (worker, recorder),
    ):
        done = set[int]()

        @worker.handler("t")
        async def handle(task: QueueTask[int]) -> int:
            done.add(task.data)
            return task.data

        await worker.start(concurrency=10)
        handles: list[Any] = []
        for number in range(200):
            if number in (50, 120):
                started = len(recorder.of(TaskStarted))
                backend.cut()
            for attempt in range(3):
                try:
                    handles.append(await queue.submit("t", number, number % 11, idempotency_key=f"n-{number}"))
                    break
                except BusUnavailable:  # The task may have arrived, but resubmitting it does not create a new one.
                    assert attempt < 2
            if number in (90, 160):
                await eventually(lambda n=started: len(recorder.of(TaskStarted)) > n, "the worker is back")
        assert len(set(handles)) == 200
        assert [await each.result(timeout=DEADLINE_S) for each in handles] == list(range(200))
        assert done == set(range(200))


@pytest.mark.asyncio
async def test_deleted_queues_are_redeclared(open_backend: OpenBackend):
    async with (
        open_backend() as backend,
        queue_at(backend, word()) as (queue, _),
        queue_at(backend, word()) as (other, _),
    ):
        got = Got()
        queue.register_handler("t", got.hear)
        await queue.start()
        for band in ("high", "normal"):
            await other.session.bus.delete(work_queue(queue.name, band))

        async def is_back() -> bool:
            infos = [await other.session.bus.inspect(work_queue(queue.name, band)) for band in ("high", "normal")]
            return all(info.consumers == 1 for info in infos)

        await eventually(lambda: _true(is_back), "they are read again")
        for priority in (0, 5, 10):
            await queue.submit("t", priority, priority)
        await got.wait(3)


async def _true(condition: Callable[[], Any]) -> bool:
    try:
        return await condition()
    except Exception:
        return False


# -- full queues and store outages


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.system
async def test_full_queue_rejects_tasks_without_blocking_other_queues(open_backend: OpenBackend):
    name = word()
    async with open_backend() as backend:
        for band in ("high", "normal", "low"):
            await backend.limit(Queue(work_queue(name, band), policy=work_policy(20)))
        async with queue_at(backend, name) as (queue, _), queue_at(backend, word()) as (other, _):
            accepted: list[Any] = []

            async def fill() -> None:
                for number in range(100):
                    accepted.append(await queue.submit("t", number))

            with pytest.raises(QueueFull) as refused:
                await fill()
            assert refused.value.unsent is not None
            assert 20 <= len(accepted) < 50
            # Delayed tasks for the full queue wait in its delay queue, so they do not block the retry ladder.
            late = [await queue.submit("t", f"late {number}", delay=1) for number in range(40)]
            got = Got()
            other.register_handler("t", got.hear)
            await other.start()
            await other.submit("t", "in time", delay=1)
            await got.wait(1)
            done = Got()
            queue.register_handler("t", done.hear)
            await queue.start(concurrency=5)
            await done.wait(len(accepted) + len(late))
            await queue.submit("t", "last")


# -- dead letters


@pytest.mark.asyncio
async def test_malformed_task_is_dead_lettered_immediately(open_backend: OpenBackend):
    async with open_backend() as backend, queue_at(backend, word()) as (queue, _):
        queue.register_handler("t", lambda task: None)
        await queue.start()
        key = work_queue(queue.name)
        await queue.session.bus.publish(queue.exchange, key, Message(b"\x00 no task", message_id=f"{queue.name}-m"))
        (letter,) = await letters(queue, 1)
        assert (letter.id, letter.reason, letter.body) == (f"{queue.name}-m", "malformed", b"\x00 no task")


# -- stopping


@pytest.mark.asyncio
async def test_close_finishes_running_tasks_and_requeues_others_without_counting_attempts(open_backend: OpenBackend):
    async with open_backend() as backend:
        name, got, began, go = word(), Got(), anyio.Event(), anyio.Event()
        recorders = list[EventRecorder]()

        async def leave() -> None:
            async with queue_at(backend, name) as (queue, recorder):
                recorders.append(recorder)

                @queue.handler("t")
                async def slow(task: QueueTask[int]) -> None:
                    began.set()
                    await go.wait()
                    await queue.submit("t", task.data + 10)  # The connection is still open.
                    got.add(task.data)

                for number in range(3):
                    await queue.submit("t", number)
                await queue.start(prefetch=3)
                await began.wait()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(leave)
            await began.wait()
            await recorders[0].wait_for(TaskRequeued, count=2, timeout=DEADLINE_S)
            assert not got.all
            go.set()
        assert got.all == [0]
        async with queue_at(backend, name) as (queue, _):

            @queue.handler("t")
            async def handle(task: QueueTask[int]) -> None:
                assert task.retry_count == 0
                got.add(task.data)

            await queue.start()
            await got.wait(4)
        assert sorted(got.all) == [0, 1, 2, 10]


@pytest.mark.asyncio
async def test_stop_waits_up_to_drain_timeout():
    """Use virtual time, because the short timeout also applies to the supervisor requests that must succeed."""

    async def scenario() -> None:
        async with TaskQueue(f"memory://{word()}", "t") as queue:
            began, got = anyio.Event(), Got()

            @queue.handler("t")
            async def slow(task: QueueTask[Any]) -> None:
                began.set()
                await anyio.sleep(0.5)
                got.add(task)

            await queue.submit("t")
            await queue.start(drain_s=5)
            await began.wait()
            queue.session.timings = Timings(supervisor_timeout_s=0.1)
            await queue.stop()
            assert len(got.all) == 1
            await queue.start()  # The worker has fully stopped, so it can restart.

    await anyio.to_thread.run_sync(run_virtual, scenario)


# -- logging


@pytest.mark.asyncio
async def test_task_retries_and_failures_are_logged_by_default(
    open_backend: OpenBackend, caplog: pytest.LogCaptureFixture
):
    async with open_backend() as backend, TaskQueue(backend.url, word(), store=backend.store) as queue:

        @queue.handler("t")
        async def fails(task: QueueTask[Any]) -> None:
            raise ValueError("no luck")

        await queue.start()
        with caplog.at_level(logging.INFO, logger="fogactors.tasks"):
            handle = await queue.submit("t", max_retries=1)
            await handle.outcome(timeout=DEADLINE_S)
        told = [each for each in caplog.records if each.name == "fogactors.tasks"]
        assert all(each.exc_text.endswith("\nValueError: no luck") for each in told)
        assert [(each.levelname, each.event, each.fields["message_id"]) for each in told] == [
            ("WARNING", "MessageRetried", str(handle)),
            ("ERROR", "MessageDeadLettered", str(handle)),
        ]


def test_worker_under_asyncio_run_resubscribes_after_its_consumer_is_cancelled():
    """Like `asyncio.run`, `run_virtual` does not tell sniffio which library is running."""

    async def scenario() -> None:
        async with TaskQueue(f"memory://{word()}", "t") as queue:
            got, bus = Got(), queue.session.bus
            queue.handler("t")(got.hear)
            await queue.start()
            await anyio.sleep(2)
            await bus.delete(work_queue("t"))
            await anyio.sleep(15)
            await queue.submit("t")
            await got.wait(1)

    run_virtual(scenario)
