"""The older messaging library's API, on both brokers."""

import json
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest
from pika import BasicProperties

from fogactors.contrib.compat.blocking import (
    Event,
    EventBus,
    MessageQueueClient,
    RPCClient,
    RPCServer,
    Task,
    TaskQueue,
    TaskStatus,
)
from fogactors.errors import CallTimeout, ConfigError, NoSuchService, QueueMissing, Unroutable, UsageError
from tests.contrib.compat.blocking.support import DEADLINE_S, Heard, Worker, word
from tests.support.errors import raises
from tests.support.polling import eventually_sync


@pytest.fixture
def name() -> str:
    return word()


@pytest.fixture
def client(backend) -> Iterator[MessageQueueClient]:
    with MessageQueueClient(url=backend.url, connection_name="test") as client:
        yield client


def receive(client: MessageQueueClient, queue: str, settle=lambda channel, tag: channel.basic_ack(delivery_tag=tag)):
    """Consume one message and return its method, properties and decoded body."""
    received = []

    def callback(channel, method, properties, body):
        received.extend((method, properties, json.loads(body)))
        settle(channel, method.delivery_tag)
        channel.stop_consuming()

    Worker(client.consume, queue, callback).end()
    return received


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


@pytest.mark.parametrize(
    ("kind", "args"), [(EventBus, ()), (TaskQueue, ("tasks",)), (RPCServer, ("rpc",)), (RPCClient, ())]
)
def test_client_attribute_shares_its_owners_connection(kind, args, name):
    owner = kind(f"memory://{name}", *args)
    owner.client.declare_queue(name)
    assert owner.is_connected
    owner.client.disconnect()
    assert not owner.is_connected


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


def test_message_reaches_a_bound_queue_with_its_properties(client, name):
    client.declare_exchange(name)
    client.declare_queue(name)
    client.bind_queue(name, name, "a.*")
    client.publish(name, "a.b", {"n": 1}, BasicProperties(delivery_mode=2, correlation_id="c", expiration="600000"))
    method, properties, body = receive(client, name)
    assert (method.routing_key, properties.correlation_id, body) == ("a.b", "c", {"n": 1})


def test_publishing_unroutable_message_raises_error(client, name):
    client.declare_exchange(name)
    with pytest.raises(Unroutable):
        client.publish(name, "a", {}, mandatory=True)
    with pytest.raises(QueueMissing):
        client.publish("", name, {})


def test_unsupported_options_are_rejected(name):
    client = MessageQueueClient("memory://")
    with pytest.raises(ConfigError, match="headers"):
        client.publish("", name, {}, BasicProperties(headers={"a": 1}))
    with pytest.raises(ConfigError, match="x-unknown"):
        client.declare_queue(name, arguments={"x-unknown": 1})


def test_queue_arguments_configure_dead_lettering(client, name):
    client.declare_queue(f"{name}.dead")
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{name}.dead", "x-max-priority": 10}
    client.declare_queue(name, arguments=arguments)
    client.publish("", name, 1)
    receive(client, name, lambda channel, tag: channel.basic_nack(tag, requeue=False))
    assert receive(client, f"{name}.dead")[2] == 1


def test_callback_error_propagates_and_requeues_the_message(client, name):
    client.declare_queue(name)
    client.publish("", name, 1)
    with pytest.raises(ZeroDivisionError):
        receive(client, name, lambda *_: 1 / 0)
    assert receive(client, name)[0].redelivered


def test_consume_survives_a_reconnect_and_stops_on_disconnect(backend, client, name):
    bodies = Heard()
    client.declare_queue(name)
    client.publish("", name, 1)
    consumer = Worker(client.consume, name, lambda *args: bodies.add(args[3]))
    bodies.wait(1)
    backend.cut()
    assert bodies.wait(2) == [b"1", b"1"]
    client.disconnect()
    consumer.end()


def test_publish_event_reaches_event_bus_subscribers(backend, client, name):
    events = Heard()
    with EventBus(backend.url, "a") as bus:
        bus.subscribe(f"{name}.#", events.add)
        client.publish_event(f"{name}.done", {"n": 1}, event_type="status_update")
        [event] = events.wait(1)
    assert (event.event_type, event.data) == ("status_update", {"n": 1})


def test_publish_task_reaches_a_task_queue_worker(backend, client, name):
    submitted = {client.publish_task(name, {}, "work", priority): priority for priority in (1, 9)}
    with TaskQueue(backend.url, name) as queue:
        assert {task.task_id: task.priority for task in run_tasks(queue, 2)} == submitted


def test_publish_task_reaches_a_plain_queue(client, name):
    client.declare_queue(name)
    task_id = client.publish_task(name, {"n": 1})
    task = Task.from_dict(receive(client, name)[2])
    assert (task.task_id, task.task_type, task.data) == (task_id, name, {"n": 1})


def test_size_and_purge_cover_all_priorities(backend, client, name):
    with TaskQueue(backend.url, name) as queue:
        for priority in (1, 5, 9):
            queue.submit("work", {}, priority)
        eventually_sync(lambda: client.get_queue_size(name) == queue.get_queue_size() == 3, "three queued tasks")
        client.purge_queue(name)
        eventually_sync(lambda: queue.get_queue_size() == 0, "an empty queue")
