"""Blocking task queues, on both the embedded broker and RabbitMQ."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from fogactors import TaskQueue as AsyncTaskQueue
from fogactors.contrib.compat.blocking import (
    EventBus,
    Handle,
    PermanentError,
    QueueTask,
    RetryableError,
    TaskQueue,
    correlated,
    correlation_id,
)
from fogactors.errors import (
    BusUnavailable,
    ConfigError,
    MessageTooLarge,
    QueueFull,
    ResultTimeout,
    SubmitterClosed,
    TaskFailed,
    TopologyMismatch,
    UsageError,
    WireError,
)
from fogactors.wire import Policy, Queue
from tests.support.errors import raises
from tests.support.polling import eventually_sync

from .conftest import BlockingBackend
from .support import Heard, Worker, word

TIMEOUT_S = 30.0


@contextmanager
def working(
    backend: BlockingBackend, prefetch_count: int = 2, **handlers: Callable[[QueueTask[Any]], Any]
) -> Iterator[TaskQueue]:
    """Yield a queue for submitting tasks, while a second instance with the same name runs a worker."""
    name = f"{word()}.tasks"
    with (
        TaskQueue(backend.url, name, store=backend.store) as queue,
        TaskQueue(backend.url, name, store=backend.store) as worker,
    ):
        for task_type, handler in handlers.items():
            worker.register_handler(task_type, handler)
        thread = Worker(worker.start_worker, prefetch_count)
        yield queue
        worker.stop()
        thread.end()


def test_handler_receives_task_and_returns_result(backend: BlockingBackend):
    heard = Heard()

    def process_research(task: QueueTask[Any]) -> dict[str, Any]:
        heard.add(task)
        return {"results": [task.data["query"]]}

    with working(backend, research_paper=process_research) as queue:
        task_id = queue.submit(
            task_type="research_paper",
            data={"query": "3D printing failure detection"},
            priority=7,
            max_retries=3,
        )
        assert isinstance(task_id, str)
        assert task_id.result(TIMEOUT_S) == {"results": ["3D printing failure detection"]}
        (task,) = heard.all
        assert (task.task_id, task.data, task.retry_count, task.max_retries, task.priority) == (
            task_id,
            {"query": "3D printing failure detection"},
            0,
            3,
            7,
        )
        assert f"{task_id}" == task_id.id == task.task_id
        assert queue.handle(task.task_id).outcome(TIMEOUT_S).state == "succeeded"
        assert task_id.status().state == "succeeded"
        assert [status.state for status in task_id.progress()] == ["succeeded"]
        assert {task_id: 1}[task.task_id] == 1
        assert repr(task_id) == f"<Handle {task_id}>"


def test_worker_concurrency_limits_running_tasks(backend: BlockingBackend):
    running, most, lock, heard = 0, 0, threading.Lock(), Heard()
    full = threading.Event()

    def count(task: QueueTask[Any]) -> None:
        nonlocal running, most
        with lock:
            running += 1
            most = max(most, running)
            if running == 3:
                full.set()
        assert full.wait(TIMEOUT_S)  # Otherwise, tasks could finish as fast as they are submitted.
        time.sleep(0.05)
        with lock:
            running -= 1
        heard.add(task.data)

    with working(backend, prefetch_count=3, count=count) as queue:
        for number in range(12):
            queue.submit("count", number)
        heard.wait(12)
    assert sorted(heard.all) == list(range(12))
    assert most == 3


def test_handler_can_implement_custom_retry_logic_as_shown_in_guide(backend: BlockingBackend):
    heard = Heard()

    def process_with_retry(task: QueueTask[str]) -> str:
        heard.add((task.data, task.retry_count, task.max_retries))
        try:
            if task.data == "twice" and task.retry_count < 1:
                raise RetryableError("not yet")
            if task.data == "never":
                raise RetryableError("not now", delay_s=1)
            if task.data == "hopeless":
                raise PermanentError("it will never work")
        except RetryableError:
            if task.retry_count < task.max_retries:
                raise
            raise PermanentError("Max retries exceeded") from None
        return "done"

    with working(backend, work=process_with_retry) as queue:
        twice, never, hopeless = (queue.submit("work", data, max_retries=1) for data in ("twice", "never", "hopeless"))
        assert twice.result(TIMEOUT_S) == "done"
        for handle, says in ((never, "Max retries exceeded"), (hopeless, "it will never work")):
            with pytest.raises(TaskFailed, match=says) as raised:
                handle.result(TIMEOUT_S)
            assert raised.value.type == "PermanentError"
    assert sorted(heard.all) == [("hopeless", 0, 1), ("never", 0, 1), ("never", 1, 1), ("twice", 0, 1), ("twice", 1, 1)]


@dataclass
class Paper:
    query: str
    pages: int = 10


def test_task_propagates_types_progress_and_correlation_id(backend: BlockingBackend):
    said, go = threading.Event(), threading.Event()

    def read(task: QueueTask[Paper]) -> Paper:
        task.progress(0.5, "half of it")
        said.set()
        assert go.wait(20)
        assert correlation_id() == "request-7"
        return Paper(task.data.query, task.data.pages + 1)

    with working(backend, read=read) as queue:
        with correlated("request-7"):
            handle = queue.submit("read", Paper("print failures"))
        assert said.wait(20)
        with pytest.raises(ResultTimeout):
            handle.result(0.1)
        eventually_sync(lambda: handle.status().progress, "the progress")
        status = handle.status()
        assert (status.state, status.progress, status.note) == ("running", 0.5, "half of it")
        go.set()
        assert handle.result(TIMEOUT_S, returns=Paper) == Paper("print failures", 11)
        with raises(WireError, "int"):
            handle.result(TIMEOUT_S, returns=int)


def test_queued_tasks_can_be_cancelled_and_deduplicated_by_key(backend: BlockingBackend):
    name = f"{word()}.tasks"
    with TaskQueue(backend.url, name, store=backend.store) as queue:
        one = queue.submit("work", 1, idempotency_key="order-7")
        two = queue.submit("work", 1, idempotency_key="order-7", priority=10)
        assert one == two
        assert queue.size() == 1
        assert one.cancel().state == "cancelled"
        later = queue.submit("work", 3, delay=60)
        assert queue.size() == 1
        assert later.status().state == "scheduled"


@pytest.mark.services
def test_tasks_run_without_a_store_but_requesting_a_result_raises(rabbit: BlockingBackend):
    heard, name = Heard(), f"{word()}.tasks"
    with TaskQueue(rabbit.url, name) as queue:
        queue.register_handler("work", lambda task: heard.add(task.data))  # after connect(), as in the guide
        thread = Worker(queue.start_worker)
        handle = queue.submit("work", 1)
        assert heard.wait(1) == [1]
        with pytest.raises(ConfigError, match="store"):
            handle.result(1)
        queue.stop()
        thread.end()


def is_stopping(queue: TaskQueue) -> bool:
    async def states(inner: AsyncTaskQueue) -> list[str]:
        nodes, found = list(inner.session.actors.tree()), list[str]()
        for node in nodes:
            nodes.extend(node.children)
            found += [node.state] if node.id == "executor" else []
        return found

    return "stopping" in queue.run_in_loop(states)


def test_stop_finishes_running_tasks_and_requeues_others(backend: BlockingBackend):
    entered, gates = Heard(), [threading.Event() for _ in range(3)]

    def slow(task: QueueTask[int]) -> int:
        entered.add(task.data)
        assert gates[task.data].wait(20)
        return task.data

    with TaskQueue(backend.url, f"{word()}.tasks", store=backend.store) as queue:
        queue.handler("slow")(slow)
        handles = [queue.submit("slow", number) for number in range(3)]
        for begun in (1, 2):  # The worker can be restarted.
            thread = Worker(queue.start_worker, 1)
            running = entered.wait(begun)[-1]
            queue.stop()
            eventually_sync(lambda: is_stopping(queue), "it takes no more")
            gates[running].set()
            thread.end()
            assert len(entered.all) == begun  # No other task has started.
            assert handles[running].result(TIMEOUT_S) == running
        for gate in gates:
            gate.set()
        thread = Worker(queue.start_worker)
        assert [each.result(TIMEOUT_S) for each in handles] == [0, 1, 2]
        queue.stop()
        thread.end()
    assert sorted(entered.all) == [0, 1, 2]


def is_requeued(queue: TaskQueue) -> bool:
    try:
        return queue.size() == 1
    except BusUnavailable:
        return False


def test_worker_stops_while_connection_is_lost(backend: BlockingBackend):
    entered, go = Heard(), threading.Event()

    def blocks(task: QueueTask[int]) -> None:
        entered.add(task.data)
        go.wait(30)

    with TaskQueue(backend.url, f"{word()}.tasks", store=backend.store) as queue:
        queue.register_handler("t", blocks)
        queue.submit("t", 1)
        thread = Worker(partial(queue.start_worker, 1))
        entered.wait(1)
        try:
            queue.stop()
            eventually_sync(lambda: is_stopping(queue), "it takes no more")
            backend.cut()
            eventually_sync(lambda: is_requeued(queue), "the broker has requeued the running task")
            handle = queue.submit("t", 2)
            assert thread.is_alive()  # The drain continues.
        finally:
            go.set()
        thread.end()
        assert entered.all == [1]
        thread = Worker(queue.start_worker)
        handle.outcome(TIMEOUT_S)
        queue.stop()
        thread.end()
        assert entered.all == [1, 2]


def test_disconnect_immediately_interrupts_result_wait(backend: BlockingBackend):
    queue = TaskQueue(backend.url, f"{word()}.tasks", store=backend.store)
    with queue:
        handle = queue.submit("nobody.does.it")
        waits = [Worker(handle.result, 60), Worker(handle.outcome, 60)]
        eventually_sync(lambda: _waiting(queue) == 2, "both wait")
        began = time.monotonic()
    for each in waits:
        with pytest.raises(SubmitterClosed):
            each.end()
    assert time.monotonic() - began < 5


def _waiting(queue: TaskQueue) -> int:
    held = queue._held
    assert held is not None
    return len(list(held.inner.submitter.results._waiters))


def test_handler_can_submit_and_publish(backend: BlockingBackend):
    heard, name = Heard(), f"{word()}.tasks"
    with TaskQueue(backend.url, name, store=backend.store) as queue, EventBus(backend.url, "shop") as bus:

        def first(task: QueueTask[str]) -> None:
            queue.submit("second", task.data)
            bus.publish(f"{name.partition('.')[0]}.first.done", task.data)

        def second(task: QueueTask[str]) -> None:
            heard.add((task.data, task.correlation_id))
            for call in (queue.disconnect, queue.start_worker):
                with raises(ConfigError, code="deadlock"):
                    call()

        bus.subscribe(f"{name.partition('.')[0]}.#", lambda event: heard.add((event.data, event.correlation_id)))
        queue.register_handler("first", first)
        queue.register_handler("second", second)
        thread = Worker(queue.start_worker)
        queue.submit("first", "x", correlation_id="request-7")
        assert heard.wait(2) == [("x", "request-7")] * 2
        queue.stop()
        thread.end()


def test_handler_can_wait_for_task_on_same_queue(backend: BlockingBackend):
    def whole(_: QueueTask[Any]) -> int:
        return 2 * queue.submit("part").result(TIMEOUT_S)

    with working(backend, prefetch_count=1, whole=whole, part=lambda _: 4) as queue:
        assert queue.submit("whole").result(TIMEOUT_S) == 8


def test_invalid_usage_is_rejected_immediately():
    async def work(task: QueueTask[Any]) -> None: ...

    with raises(ConfigError, code="invalid_name"):
        TaskQueue("memory://")
    with pytest.raises(TopologyMismatch, match="topology apply"):
        TaskQueue(f"memory://{word()}", "research.tasks", exchange="kitty.tasks").connect()
    queue = TaskQueue(f"memory://{word()}", "research.tasks")
    with raises(UsageError, "@queue.handler"):
        queue.start_worker()
    for handler, says in ((work, "async"), (lambda: None, "lambda")):
        with raises(ConfigError, says):
            queue.register_handler("work", handler)  # pyright: ignore
    queue.register_handler("work", print)
    with raises(ConfigError, code="duplicate"):
        queue.register_handler("work", print)
    queue.disconnect()
    for call in (lambda: queue.submit("work"), queue.start_worker, queue.size, queue.handle("an-id").status):
        with raises(UsageError, "connect()"):
            call()
    with queue:
        with raises(ConfigError, "priority", 11):
            queue.submit("work", priority=11)
        with raises(WireError, "JSON"):
            queue.submit("work", object())
        with pytest.raises(MessageTooLarge):
            queue.submit("work", "x " * 20_000_000)
        with pytest.raises(ConfigError, match="durable=True"):
            queue.declare_queue("other.tasks", durable=False)
        with raises(ConfigError, code="invalid_name"):
            queue.declare_queue("not a name")
        queue.declare_queue("other.tasks", durable=True)
        assert isinstance(queue.submit("work"), Handle)


# -- broker failures


def test_full_queue_rejects_tasks(backend: BlockingBackend):
    name = f"{word()}.tasks"
    backend.limit(Queue(f"work.{name}", policy=Policy(max_length=2, overflow="reject-publish")))
    with TaskQueue(backend.url, name, store=backend.store) as queue:

        def submit() -> bool:
            try:
                queue.submit("work", 1)
            except QueueFull:
                return True
            return False

        eventually_sync(submit, "it refuses")
        assert queue.size() >= 2


def test_submitting_and_working_continue_after_a_lost_connection(backend: BlockingBackend):
    heard = Heard()
    with working(backend, work=lambda task: heard.add(task.data)) as queue:

        def submit(number: int) -> bool:
            try:
                queue.submit("work", number, idempotency_key=str(number))
            except BusUnavailable:  # The task was in flight when the connection was lost.
                return False
            return True

        for number in range(4):
            eventually_sync(partial(submit, number), "it is submitted")
            heard.wait(number + 1)
            backend.cut()
    assert set(heard.all) == {0, 1, 2, 3}


def test_submit_fails_and_worker_can_be_stopped_during_outage(backend: BlockingBackend):
    heard, name = Heard(), f"{word()}.tasks"
    with TaskQueue(backend.url, name, store=backend.store, publish_timeout_s=2) as queue:
        queue.register_handler("work", lambda task: heard.add(task.data))
        thread = Worker(queue.start_worker)
        queue.submit("work", "early").outcome(TIMEOUT_S)
        backend.down()

        def is_down() -> bool:
            try:
                queue.submit("work", "probe")
            except BusUnavailable:
                return True
            return False

        eventually_sync(is_down, "a submit fails")
        queue.stop()
        thread.end()
        backend.up()
        thread = Worker(queue.start_worker)

        def is_up() -> bool:
            try:
                queue.submit("work", "late")
            except BusUnavailable:
                return False
            return True

        eventually_sync(is_up, "it works again")
        eventually_sync(lambda: "late" in heard.all, "what was submitted is done")
        queue.stop()
        thread.end()
