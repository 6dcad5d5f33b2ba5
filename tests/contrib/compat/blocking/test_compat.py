"""The older messaging library's API, on both brokers."""

import json
import time
from contextlib import suppress

import pytest

from fogactors.contrib.compat.blocking import Event, EventBus, RPCClient, RPCServer, Task, TaskQueue, TaskStatus
from fogactors.errors import CallTimeout, NoSuchService, UsageError
from tests.contrib.compat.blocking.support import DEADLINE_S, Heard, Worker, word
from tests.support.errors import raises
from tests.support.polling import eventually_sync


@pytest.fixture
def name() -> str:
    return word()


def run_tasks(queue: TaskQueue, count: int) -> list[Task]:
    tasks = Heard()

    def handler(task: Task) -> None:
        tasks.add(task)

    queue.register_handler(task_type="work", handler=handler)
    worker = Worker(queue.start_worker)
    tasks.wait(count)
    queue.stop()
    worker.end()
    return tasks.all


@pytest.mark.parametrize("record", [Event("a.b", {"n": 1}), Task("work", {"n": 1}, status=TaskStatus.FAILED)])
def test_records_survive_a_json_round_trip(record):
    assert record.data == {"n": 1}
    assert record.from_dict(json.loads(json.dumps(record.to_dict())) | {"unknown": 1}) == record


def test_passing_both_url_and_rabbitmq_url_raises_type_error():
    with raises(TypeError, "url"):
        EventBus("memory://", rabbitmq_url="memory://")


def test_handler_receives_task_with_legacy_attributes(backend, name):
    with TaskQueue(rabbitmq_url=backend.url, queue_name=name) as queue:
        task_id = queue.submit("work", {"n": 1}, 7, 2, timeout_seconds=50)
        [task] = run_tasks(queue, 1)
    now = pytest.approx(time.time(), abs=600)
    assert task.to_dict() == Task("work", {"n": 1}, task_id, 7, 2, 0, 50, now, TaskStatus.PROCESSING).to_dict()


def test_named_queue_retains_events_matching_any_pattern(backend, name):
    events = Heard()
    with EventBus(backend.url, "a") as bus:
        bus.subscribe(event_pattern=f"{name}.a", handler=events.add, queue_name=name)
        bus.subscribe(f"{name}.b", events.add, name).unsubscribe()
        bus.publish(f"{name}.a", {}, "first")
        bus.publish(f"{name}.b", {}, "second")
        bus.subscribe(f"{name}.a", events.add, name)
        assert [event.correlation_id for event in events.wait(2)] == ["first", "second"]


@pytest.mark.parametrize("is_named", [False, True])
def test_two_handlers_both_receive_an_event(backend, name, is_named):
    first, second = Heard(), Heard()
    with EventBus(backend.url, "a") as bus:
        for events in (first, second):
            bus.subscribe(name, events.add, name if is_named else None)
        event = bus.publish(name, {})
        assert first.wait(1) == second.wait(1) == [event]


def test_start_consuming_rejects_an_unknown_queue(name):
    with EventBus(f"memory://{name}") as bus:
        bus.subscribe("a", Heard().add, "audit")
        with raises(UsageError, "aud"):
            bus.start_consuming("aud")


def test_call_without_a_server_raises_timeout_error(name):
    started = time.monotonic()
    with RPCClient(rabbitmq_url=f"memory://{name}") as caller, pytest.raises(TimeoutError):
        caller.call(queue_name=name, request={}, timeout=0.5)
    assert time.monotonic() - started > 0.3  # It waited for a server to start.


def test_prefetch_count_limits_concurrent_requests(backend, name):
    started, released = Heard(), Heard()

    def handler(request):
        started.add(request)
        return released.wait(1)

    def call_once_started():
        while True:
            with suppress(NoSuchService):  # A busy machine can exceed the client's own wait for the server.
                return caller.call(name, 1, DEADLINE_S)

    with RPCServer(rabbitmq_url=backend.url, queue_name=name) as server, RPCClient(backend.url) as caller:
        server.register_handler(handler=handler)
        first = Worker(call_once_started)
        serving = Worker(server.start, 1)
        started.wait(1)
        with pytest.raises(TimeoutError) as raised:
            caller.call(name, 2, timeout=0.2)
        assert isinstance(raised.value, CallTimeout)
        assert started.all == [1]
        released.add("done")
        assert first.end() == ["done"]
    serving.end()


def test_size_covers_all_priorities(backend, name):
    with TaskQueue(backend.url, name) as queue:
        for priority in (1, 5, 9):
            queue.submit("work", {}, priority)
        eventually_sync(lambda: queue.get_queue_size() == 3, "three queued tasks")
