"""Subclasses that add the older library's parameter names, attributes and methods to the blocking classes."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cached_property, wraps
from itertools import count
from typing import Any, Final, TypeVar, Unpack, cast

from fogactors import errors
from fogactors.blocking import events, rpc, taskqueue
from fogactors.blocking.compat.client import MessageQueueClient
from fogactors.blocking.facade import Facade
from fogactors.errors import ConfigError
from fogactors.messaging.event import Event, check_pattern, group_queue
from fogactors.messaging.events import SubscribeOptions

SERVER_START_S: Final = 2.0
"""How long a call waits for a server. Older programs start a server in a thread and call it immediately."""
RETRY_S: Final = 0.05

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")


def _also_accepts(method: F, *positional: str, **aliases: str) -> F:
    """Wrap a method so that it also accepts the older library's arguments.

    Args:
        positional: The parameters that can be passed by position, in order.
        aliases: The current name for each old keyword.
    """

    @wraps(method)
    def wrapper(self: object, *args: Any, **kwargs: Any) -> Any:
        if len(args) > len(positional):
            raise TypeError(f"{method.__qualname__}() takes {len(positional)} positional arguments, not {len(args)}")
        arguments = dict(zip(positional, args, strict=False))
        for keyword, value in kwargs.items():
            name = aliases.get(keyword, keyword)
            if name in arguments:
                raise TypeError(f"{method.__qualname__}() got multiple values for argument {name!r}")
            arguments[name] = value
        return method(self, **arguments)

    return cast("F", wrapper)


class NoSuchService(errors.NoSuchService, TimeoutError):
    """A `NoSuchService` that is also a `TimeoutError`, which the older library raised."""


class CallTimeout(errors.CallTimeout, TimeoutError):
    """A `CallTimeout` that is also a `TimeoutError`, which the older library raised."""


def _waits_for_server(call: F) -> F:
    """Wrap `RPCClient.call` so that it tolerates a server that is still starting, and raises `TimeoutError`."""

    @wraps(call)
    def wrapper(self: object, service: str, request: Any, timeout: float = 30.0, **options: Any) -> Any:
        started, waited = time.monotonic(), 0.0
        while True:
            try:
                return call(self, service, request, timeout - waited, **options)
            except errors.CallTimeout as error:
                raise CallTimeout(*error.args) from None
            except errors.NoSuchService as error:  # The request was not delivered, so a retry is safe.
                time.sleep(RETRY_S)
                waited = time.monotonic() - started
                if waited + RETRY_S >= min(timeout, SERVER_START_S):
                    raise NoSuchService(*error.args, code=error.code) from None

    return cast("F", wrapper)


class _ClientMixin(Facade[Any]):
    url: str | None

    @cached_property
    def client(self) -> MessageQueueClient:
        """A low-level client that shares this object's connection."""
        return MessageQueueClient(self.url, owner=self)


class EventBus(events.EventBus):
    __doc__ = events.EventBus.__doc__
    __init__ = _also_accepts(events.EventBus.__init__, "url", "source", "exchange", rabbitmq_url="url")
    publish = _also_accepts(events.EventBus.publish, "event_type", "data", "correlation_id")

    @cached_property
    def client(self) -> MessageQueueClient:
        """A low-level client that shares this object's connection."""
        return MessageQueueClient(self.url, owner=self, events_exchange=self.exchange)

    def subscribe(  # pyright: ignore[reportRedeclaration]
        self,
        pattern: str,
        handler: Callable[[Event[T]], Any],
        queue_name: str | None = None,
        *,
        group: str | None = "",
        data_type: type[T] | None = None,
        **options: Unpack[SubscribeOptions],
    ) -> events.BlockingSubscription:
        """Call a handler in a thread for each matching event, starting now. See `fogactors.EventBus.subscribe`.

        Args:
            queue_name: A queue to declare, bind to the pattern and consume. Additional handlers get separate queues,
                named `<queue>:2` and so on, so that each handler receives every event.
            group: By default named after `source`, so that programs with the same source share the events. With `None`,
                the subscription is private to this process and not durable.

        Returns:
            The subscription.

        Raises:
            ConfigError: An argument is invalid, or `queue_name` is combined with `group` or `queue`.
        """
        check_pattern(pattern)
        events.check_plain(handler)
        if group == "" and options.get("queue") is None:
            active = {each.queue: each for each in self._subscriptions}
            first = queue_name or group_queue(self._default_group, pattern)
            if queue_name or first in active:
                names = (first if number == 1 else f"{first}:{number}" for number in count(1))
                queue = next(name for name in names if name not in active or active[name].handler == handler)
                self.client.declare_queue(queue)
                self.client.bind_queue(queue, self.exchange, pattern)
                if queue in active:
                    return active[queue]
                options["queue"] = queue
        elif queue_name:
            raise ConfigError(f"queue_name={queue_name!r} cannot be combined with group= or queue=")
        return super().subscribe(pattern, handler, group=group, data_type=data_type, **options)

    subscribe = _also_accepts(subscribe, "pattern", "handler", "queue_name", event_pattern="pattern")

    def start_consuming(self, queue_name: str | None = None) -> None:
        """Block until Ctrl-C, SIGTERM, `stop()` or `disconnect()`, then stop all subscriptions.

        Args:
            queue_name: Consume only this queue. The other queues keep their events.

        Raises:
            ConfigError: There is no subscription, or none to `queue_name`.
        """
        if queue_name:
            others = [each for each in self._subscriptions if not f"{each.queue}:".startswith(f"{queue_name}:")]
            if others == self._subscriptions:
                raise ConfigError(f"{self!r} has no subscription to queue {queue_name!r}; call subscribe() first")
            for subscription in others:
                subscription.unsubscribe()
        super().start_consuming()


class TaskQueue(taskqueue.TaskQueue, _ClientMixin):
    __doc__ = taskqueue.TaskQueue.__doc__
    __init__ = _also_accepts(
        taskqueue.TaskQueue.__init__, "url", "name", "exchange", rabbitmq_url="url", queue_name="name"
    )
    submit = _also_accepts(
        taskqueue.TaskQueue.submit,
        "task_type",
        "data",
        "priority",
        "max_retries",
        "time_limit",
        timeout_seconds="time_limit",
    )
    get_queue_size = taskqueue.TaskQueue.size

    @property
    def queue_name(self) -> str:
        """An alias of `name`."""
        return self.name


class RPCServer(rpc.RPCServer, _ClientMixin):
    __doc__ = rpc.RPCServer.__doc__
    __init__ = _also_accepts(rpc.RPCServer.__init__, "url", "service", rabbitmq_url="url", queue_name="service")
    register_handler = _also_accepts(rpc.RPCServer.register_handler, "fn", handler="fn")

    @property
    def queue_name(self) -> str:
        """An alias of `service`."""
        return self.service

    def start(self, prefetch_count: int | None = None) -> None:
        """Serve requests until Ctrl-C, SIGTERM, `stop()` or `disconnect()`.

        Args:
            prefetch_count: The number of requests to handle concurrently; overrides `concurrency`.

        Raises:
            ConfigError: There is no handler, or `prefetch_count` is invalid.
        """
        if prefetch_count is not None and prefetch_count != self._server.concurrency:
            self._server = self._server.with_concurrency(prefetch_count)
        super().start()


class RPCClient(rpc.RPCClient, _ClientMixin):
    __doc__ = rpc.RPCClient.__doc__
    __init__ = _also_accepts(rpc.RPCClient.__init__, "url", rabbitmq_url="url")
    call = _also_accepts(_waits_for_server(rpc.RPCClient.call), "service", "request", "timeout", queue_name="service")
