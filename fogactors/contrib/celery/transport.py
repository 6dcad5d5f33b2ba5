"""The kombu transport for `fogactors://`. It only publishes; workers receive their tasks like any other service."""

from collections.abc import Iterator
from functools import cached_property, partial
from typing import Any, Final

import amqp
import anyio
from celery import current_app
from kombu.exceptions import OperationalError
from kombu.serialization import dumps, loads
from kombu.transport import virtual

from fogactors import Service
from fogactors.bus.base import CONNECT_TIMEOUT_S, Bus
from fogactors.bus.commands import COMMAND_WAIT_S
from fogactors.contrib.celery import control, queues
from fogactors.contrib.celery.consumers import NO_CONSUMERS
from fogactors.contrib.celery.internals import active_apps
from fogactors.contrib.celery.message import (
    REDUCED_LIMIT_S,
    SCHEME,
    SIGNATURE,
    CeleryMessage,
    call,
    call_directly,
    call_unconnected,
    connection_of,
    current_run,
    is_broadcast,
    options_of,
    service_at,
    simplified,
    task_id_of,
    url_of,
)
from fogactors.contrib.celery.termination import exit_if_terminated
from fogactors.errors import BusUnavailable, ConfigError, QueueFull, StoreUnavailable
from fogactors.service.link import probe_broker
from fogactors.util.entropy import random_hex
from fogactors.util.forks import Process, current_process
from fogactors.wire.messages import Priority
lazy from fogactors.service.client.direct import DirectClient

_AMQP_PROPERTIES: Final = dict(amqp.Message.PROPERTIES)
"""The properties that an AMQP broker carries. Celery also passes any unknown option of `apply_async` as a property."""
_HIGH_LEVEL: Final = 5
"""The lowest level that a quorum queue treats as a high priority."""
_commands: Final[dict[str, Any]] = {}
"""The remote control commands that have been published, by reply queue. Each thread has its own queue.

A command runs only when kombu reads its replies, possibly through another connection. Until then, its timeout is
unknown, and kombu would retry any error forever.
"""


def submit(service: Service, app: Any, message: CeleryMessage, submission: str) -> None:
    """Submit a message, and wait for the broker's confirm. Raises the errors of `Service.submit`."""
    headers = message.headers
    run = current_run.get()
    task = app.tasks.get(headers["task"])
    task_id = task_id_of(headers["id"])
    options = options_of(task)
    fields: dict[str, Any] = {
        "task_id": task_id,
        "submission": submission,
        "revocations": message.revocations,
        "binary": SIGNATURE.binary,
        "unset": 0,  # Celery has already routed the task, and counts its retries itself.
        "tier": f"{options.get('tier') or ''}@{simplified(message.queue)}",
        "priority": options.get("priority") or _priority_of(message.properties.get("priority"), app),
        **{name: options.get(name) for name in ("cpu", "memory_mb", "result_ttl")},
    }
    limit_s = (headers.get("timelimit") or [None])[0]
    if limit_s:
        fields["time_limit"] = limit_s
        if limit_s == REDUCED_LIMIT_S:  # The worker would otherwise apply the declared limit.
            fields["long_time_limit"] = limit_s
    delay_s = message.seconds_until("eta") or 0.0
    if delay_s > 0:
        fields["delay_s"] = delay_s

    if run is not None and (run.about.id != task_id or run.next is not None):
        run = None
    if run is not None:  # The task is resubmitting its own ID, so this is its next attempt.
        exit_if_terminated()
        attempt = run.about.attempt + 1
        fields |= {"submission": run.about.submission, "generation": run.about.generation}
        fields |= {"attempt": attempt, "max_attempts": attempt}

    args = message.encode()
    call(service, lambda client: client.submit_raw(headers["task"], args, **fields))
    if run is not None:
        run.next = message


def _priority_of(level: int | None, app: Any) -> Priority:
    """Compare a priority with the default. Without a default, distinguish two levels, as a quorum queue does."""
    default = app.conf.task_default_priority
    level = level or 0
    if default is None:
        above = 1 if level >= _HIGH_LEVEL else 0
    else:
        above = level - default
    if above == 0:
        return "normal"
    if {"priority_steps", "queue_order_strategy"} & set(app.conf.broker_transport_options or ()):
        above = -above  # These options are for Redis, where 0 is the highest priority.
    return "high" if above > 0 else "low"


class CeleryChannel(virtual.Channel):
    """A channel that submits tasks, executes remote control commands, and measures and purges queues."""

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._service: Service = connection.service
        self._timeout_s = COMMAND_WAIT_S
        self._replies: Iterator[Any] = iter(())

    @cached_property
    def _app(self) -> Any:
        """The application that uses this channel. kombu does not identify it."""
        for app in (current_app, *active_apps()):
            url = url_of(app)
            if url and service_at(url) is self._service:
                return app
        return current_app

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        headers = dict(message["headers"])
        body = message["body"]
        kind = message["content-type"]
        encoding = message["content-encoding"]
        if exchange and (exchange == self._app.conf.event_exchange or exchange.startswith("reply.")):
            return  # These exchanges have no consumer.
        if exchange.endswith(".pidbox"):
            self._send_command(loads(body, kind, encoding, accept=[kind]))
            return
        if "task" not in headers or "id" not in headers:
            raise ConfigError(f"{SCHEME} carries only Celery tasks, with task_protocol = 2")

        properties = {name: value for name, value in message["properties"].items() if name in _AMQP_PROPERTIES}
        properties["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
        body = body.encode(encoding or "utf-8") if isinstance(body, str) else bytes(body)
        # kombu reuses the properties if it retries this publish, so workers can recognize the duplicate.
        token = message["properties"].setdefault("submission", random_hex(8))
        service = connection_of(self._service)
        for number, queue in enumerate(self._route(exchange, routing_key)):
            submit(
                service, self._app, CeleryMessage(headers, properties, kind, encoding, queue, body), f"{token}{number}"
            )
        return

    def _route(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        for queue in self._app.amqp.queues.values():
            if not is_broadcast(queue):
                queue(self).declare()  # On RabbitMQ, a worker would have declared the bindings.
        bound = sorted(map(str, self._lookup(exchange, routing_key)))
        if not bound:
            raise ConfigError(
                f"no queue is bound to the exchange {exchange!r} with the key {routing_key!r}; add one to task_queues "
                "(Broadcast queues are not supported)"
            )
        return bound

    def _send_command(self, command: Any) -> None:
        if command.get("ticket"):
            _commands["{routing_key}.{exchange}".format_map(command["reply_to"])] = command
        else:
            control.run(connection_of(self._service), self._app, command, COMMAND_WAIT_S)

    def _collect(self, command: Any) -> Iterator[Any]:
        try:
            for reply in control.run(connection_of(self._service), self._app, command, self._timeout_s):
                yield self._reply_message(reply, command["ticket"])
        except (BusUnavailable, StoreUnavailable, QueueFull) as error:
            raise OperationalError(str(error)) from error

    def _reply_message(self, reply: object, ticket: str) -> Any:
        kind, encoding, body = dumps(reply, "json")
        return self.prepare_message(body, 0, kind, encoding, {"ticket": ticket}, {"delivery_tag": random_hex(8)})

    def after_reply_message_received(self, queue: str) -> None:
        _commands.pop(queue, None)
        self._replies = iter(())

    def basic_consume(self, queue: str, *args: Any, **options: Any) -> None:
        if not queue.endswith(".pidbox"):
            raise ConfigError(NO_CONSUMERS)
        super().basic_consume(queue, *args, **options)

    def drain_events(self, timeout: float | None = None, callback: Any = None) -> Any:
        self._timeout_s = timeout or COMMAND_WAIT_S
        return super().drain_events(timeout, callback)

    def _get(self, queue: str, timeout: float | None = None) -> Any:
        if not queue.endswith(".pidbox"):
            raise ConfigError(f"tasks cannot be read from {SCHEME}; list them with `fogactors task list`")
        if command := _commands.pop(queue, None):
            self._replies = self._collect(command)
        reply = next(self._replies, None)
        if reply is None:
            raise TimeoutError  # The command has already waited for its replies.
        return reply

    def queue_declare(self, queue: str | None = None, passive: bool = False, **_: Any) -> Any:
        declared = queues.DeclaredQueue(self._service, queue or random_hex(8))
        if passive:  # The caller expects the current depth, or an error if it cannot be measured.
            _depth = declared.message_count
        return declared

    def queue_bind(self, queue: str, *args: Any, **options: Any) -> None:
        # Replies are not routed. Each command can have a new reply queue, whose binding would stay in memory.
        if not queue.endswith(".pidbox"):
            super().queue_bind(queue, *args, **options)

    def queue_delete(self, queue: str, *_: Any, **__: Any) -> None:
        raise ConfigError(f"{SCHEME} cannot delete the queue {queue}; purge it instead")

    def _purge(self, queue: str) -> int:
        return queues.purge(self._service, queue)


class Transport(virtual.Transport):
    """The `fogactors://` transport.

    It never waits for an unavailable broker, because Celery retries according to `task_publish_retry_policy`. Tasks
    are an exception: they share their worker's connection, and a publish waits for the worker to reconnect.
    """

    Channel = CeleryChannel
    driver_type = "fogactors"
    driver_name = "fogactors"
    connection_errors = (BusUnavailable, StoreUnavailable, QueueFull, OperationalError)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        # By default, kombu retries the first connection for several seconds, regardless of the caller's policy.
        client.transport_options = {"max_retries": 0, **client.transport_options}
        self.service = service_at(SCHEME + (client.hostname or ""))
        self._buses: dict[Process, Bus] = {}
        """The service's broker client in each process. A forked process cannot use its parent's."""

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {}  # The URL's host is the name of the service.

    def establish_connection(self) -> Transport:
        """Check that the broker accepts a connection, and connect the service. Raises `BusUnavailable`."""
        if not self._uses_worker():
            timeout_s = self.client.connect_timeout or CONNECT_TIMEOUT_S
            # The service's connection is shared, and cannot report that its broker has just stopped responding.
            call_unconnected(partial(probe_broker, self.service, timeout_s))
            self._buses[current_process()] = call_directly(self.service, _connected_bus)
        return self

    def verify_connection(self, connection: Any) -> bool:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return whether the service is connected. kombu calls this method before each publish."""
        bus = self._buses.get(current_process())
        if bus is not None and bus.is_open:
            return True
        return self._uses_worker()

    def _uses_worker(self) -> bool:
        internals = connection_of(self.service).internals
        return internals.is_relayed or internals.connection.pinned_loop is not None


async def _connected_bus(client: DirectClient) -> Bus:
    bus = client.session.bus
    with anyio.move_on_after(CONNECT_TIMEOUT_S):
        await bus.wait_open()
        return bus
    raise BusUnavailable(f"the broker is available, but the client has not reconnected within {CONNECT_TIMEOUT_S:g} s")
