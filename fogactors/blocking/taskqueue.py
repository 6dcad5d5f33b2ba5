"""Task queues without `await`.

queue = TaskQueue("amqp://kitty:changeme@localhost:5672/", "research.tasks")
queue.connect()
task_id = queue.submit("research_paper", {"query": "print failures"}, priority=7)

queue.register_handler("research_paper", process_research)
queue.start_worker(prefetch_count=2)
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar, Unpack

from fogactors.blocking.compat.arguments import also_accepts
from fogactors.blocking.compat.client import ClientMixin, check_durable
from fogactors.blocking.events import check_plain
from fogactors.blocking.facade import like, options_of
from fogactors.blocking.handle import BlockingHandle
from fogactors.blocking.program import broker_url
from fogactors.messaging.taskqueue import HandlerOptions, QueueTask, TaskQueueOptions, check_task_type
from fogactors.messaging.taskqueue import TaskQueue as AsyncTaskQueue
from fogactors.tasks.times import DRAIN_S
from fogactors.wire.work import work_topology

F = TypeVar("F", bound=Callable[..., Any])


@also_accepts("url", "name", "exchange", rabbitmq_url="url", queue_name="name")
@dataclass(eq=False, repr=False)
class TaskQueue(ClientMixin[AsyncTaskQueue], TaskQueueOptions):
    """A queue of tasks: `connect()`, then `submit` to it, or `register_handler` and `start_worker`.

    Args:
        url: as for `EventBus`.
        name: the queue's, such as `research.tasks`.

    Raises:
        ConfigError: an option is invalid.
    """

    url: str | None = None
    name: str = ""

    def __post_init__(self) -> None:
        super().__init__()
        self._queue = AsyncTaskQueue(broker_url(self.url), self.name, **options_of(TaskQueueOptions, self))

    def __repr__(self) -> str:
        return f"TaskQueue {self.name}"

    def _create(self) -> AsyncTaskQueue:
        return copy(self._queue)  # with the same handlers, also those that are registered later

    @property
    def queue_name(self) -> str:
        """An alias of `name`."""
        return self.name

    # -- submitting

    @also_accepts("task_type", "data", "priority", "max_retries", "time_limit", timeout_seconds="time_limit")
    @like(AsyncTaskQueue.submit)
    def submit(self, *args: Any, **options: Any) -> BlockingHandle[Any]:
        return BlockingHandle(self, self.ask(lambda queue: queue.submit(*args, **options)))

    def handle(self, task_id: str) -> BlockingHandle[Any]:
        """Return the handle of a task that was submitted elsewhere or earlier."""
        return BlockingHandle(self, self._queue.handle(task_id))

    def size(self) -> int:
        """Return how many tasks wait, without delayed ones and those that a worker has fetched."""
        return self.ask(lambda queue: queue.size())

    get_queue_size = size

    def declare_queue(self, name: str, durable: bool = True) -> None:
        """Declare a task queue on the same exchange, as opening it does.

        Raises:
            ConfigError: `durable` is false. Queues are replicated, and therefore durable.
        """
        check_durable(name, durable)
        replace(self._queue, name=name)  # checks the name
        self.ask(lambda queue: queue.session.bus.declare(work_topology(name, self.exchange)))

    # -- working

    def register_handler(
        self, task_type: str, handler: Callable[[QueueTask[Any]], Any], **options: Unpack[HandlerOptions]
    ) -> None:
        """Let a plain function do the tasks of a type, in threads; see `fogactors.TaskQueue.register_handler`."""
        check_plain(handler)
        self._queue.register_handler(task_type, handler, **options)

    def handler(self, task_type: str, **options: Unpack[HandlerOptions]) -> Callable[[F], F]:
        """Register a function as a decorator: `@queue.handler("report")`."""
        check_task_type(task_type)  # now: a bare `@queue.handler` would register nothing

        def register(fn: F) -> F:
            self.register_handler(task_type, fn, **options)
            return fn

        return register

    def start_worker(self, prefetch_count: int = 1, *, drain_s: float = DRAIN_S) -> None:
        """Work, and block until Ctrl-C, SIGTERM, `stop()` or `disconnect()`.

        Then running tasks may finish within `drain_s`, the others go back to the queue, and it returns.

        Args:
            prefetch_count: tasks that run at the same time; no more are fetched.
            drain_s: seconds.

        Raises:
            ConfigError: there is no handler.
            BusUnavailable, AccessRefused: as `connect`.
        """
        start = partial(AsyncTaskQueue.start, concurrency=prefetch_count, drain_s=drain_s)
        self._serve("start_worker", start, AsyncTaskQueue.stop)
