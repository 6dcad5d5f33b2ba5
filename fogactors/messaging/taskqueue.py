"""Task queues of an application: work for later, done by handlers in its own processes.

    async with TaskQueue("amqp://shop@rabbitmq1/%2Ffog", "research.tasks", store="redis://redis") as queue:
        handle = await queue.submit("research_paper", {"query": "print failures"}, priority=7)
        print(await handle.result(timeout=600))

    async with TaskQueue("amqp://shop@rabbitmq1/%2Ffog", "research.tasks", store="redis://redis") as queue:

        @queue.handler("research_paper")
        async def research(task: QueueTask[dict]) -> dict: ...

        await queue.run(concurrency=3)

The executor of the tiers runs these tasks, from queues of another name. So the guarantees about crashes, retries, dead
letters, cancellation and results are the same.
"""

from __future__ import annotations

import math
import os
import re
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from typing import Any, Final, Generic, Literal, TypedDict, TypeVar, Unpack

import anyio
from msgspec import Raw

from fogactors.bus.base import CONNECT_TIMEOUT_S, MAX_BODY, PUBLISH_TIMEOUT_S
from fogactors.calls import BAD_VALUE, Decoder, Function, from_json, reason, to_json
from fogactors.core import Events
from fogactors.core.signals import stop_signal
from fogactors.errors import ConfigError, NoSuchChild, SpecError, TaskArgumentError, UnknownTask, WireError
from fogactors.messages import TaskMessage, TaskResult
from fogactors.messaging import compat
from fogactors.messaging.session import Connected, Session
from fogactors.store import RESULT_TTL_S, Store
from fogactors.store.connect import NO_STORE, Storeless, close_store, create_store
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.client.idempotency import IDEMPOTENCY_TTL_S
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.client.tracker import Cancellation, TaskStatus
from fogactors.tasks.context import ProgressReporter, keep, step_decoder
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.retry import MAX_DELAY_S, RetryPolicy
from fogactors.tasks.routes import TaskRoutes
from fogactors.tasks.task import Mode, Registry, TaskDef, TaskOptions
from fogactors.tasks.tiers import Tier, Tiers
from fogactors.tasks.times import DRAIN_S, TIME_LIMIT_S, UNKNOWN_FOR_S, longest_s
from fogactors.tasks.worker import EXECUTOR, build_worker
from fogactors.wire.topology import CONSUMER_TIMEOUT_S, TASK_QUEUES
from fogactors.wire.url import MEMORY
from fogactors.wire.work import priority_of

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

TASK_RETRY: Final = RetryPolicy(attempts=4, first_s=1.0, factor=4.0, max_s=1024.0, jitter=False)
"""A task is retried after 1, 4, 16, 64, 256 and then every 1,024 s. Its submitter says how often."""
UNDO_S: Final = 10.0
"""How long a failed start may take to stop again, beyond its drain."""
LEVELS_SINCE: Final = (4, 3)
MAX_RETRIES: Final = 1_000_000
TYPE_LIMIT: Final = 200
"""Bytes. A task's type is the end of a routing key."""
CONTROL: Final = "control"

_NAME: Final = re.compile(r"[A-Za-z0-9][\w.:-]{0,99}", re.ASCII)


@dataclass(eq=False, repr=False)
class QueueTask(compat.CompatTask, ProgressReporter, Generic[T]):
    """A task as its handler sees it.

    Attributes:
        task_id: the id that `submit` returned.
        data: what was submitted, as the type that the handler's annotation says (`task: QueueTask[Paper]`).
        priority: 0 to 10.
        retry_count: how often the task has failed before.
        max_retries: how often it may be retried.
        submitted: when, in UTC.
        correlation_id: the conversation that the task belongs to.
    """

    data: T
    _: KW_ONLY
    queue: str = ""
    submitted: datetime
    correlation_id: str | None = None

    # Unlike the plain record, a running task is compared by identity.
    __eq__ = object.__eq__  # pyright: ignore[reportAssignmentType]
    __hash__ = object.__hash__  # pyright: ignore[reportAssignmentType]

    def __post_init__(self) -> None:
        ProgressReporter.__init__(self)

    def __repr__(self) -> str:
        return f"<QueueTask {self.task_type} {self.task_id}>"


class HandlerOptions(TypedDict, total=False):
    """How a handler is run."""

    retry: RetryPolicy
    """The delays before retries, by default `TASK_RETRY`. The task's `max_retries` says how many there are."""
    time_limit: float | None
    """Seconds of one attempt, by default 25 minutes."""
    data_type: Any
    """The type of the task's data, by default what the annotation says."""


@dataclass(kw_only=True, eq=False, repr=False)
class TaskQueueOptions:
    """The options of a `TaskQueue`, with and without `await`.

    Args:
        exchange: a direct exchange, which must exist.
        declared: whether the queue is part of the topology, with its plain name and limits of its own. It is not
            declared here then.
        priority: how the priorities 0 to 10 are honoured. `"bands"`: in three queues, high (7 to 10), normal (4 to 6)
            and low (0 to 3). `"levels"`: each strictly before the next, by RabbitMQ from 4.3 on. Submitters and workers
            must use the same.
        store: the URL of a Redis (or `memory://`) for results, cancellations and idempotency keys. Without it tasks are
            run, retried and dead-lettered all the same. With a broker at `memory://` it is the store of that URL.
        source: the name of this worker or submitter, and of its connection; by default host and process.
        result_ttl_s: seconds for which results are kept.
        idempotency_ttl_s: seconds for which a key stands for its task.
        publish_timeout_s: seconds for one publish, the wait for a connection included.
        connect_timeout_s: seconds to wait for the broker.
        max_body: bytes that a task may have.
        consumer_timeout_s: the broker's; a handler's time limit must be less.
        unknown_for_s: seconds for which a task waits for a handler that accepts its type and data, before it is a dead
            letter; by default an hour, and 0 at `memory://`, where there is no other process.
    """

    exchange: str = TASK_QUEUES
    declared: bool = False
    priority: Literal["bands", "levels"] = "bands"
    store: str | None = None
    source: str = ""
    result_ttl_s: float = RESULT_TTL_S
    idempotency_ttl_s: float = IDEMPOTENCY_TTL_S
    publish_timeout_s: float = PUBLISH_TIMEOUT_S
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    max_body: int = MAX_BODY
    consumer_timeout_s: float = CONSUMER_TIMEOUT_S
    unknown_for_s: float | None = None


@dataclass(eq=False, repr=False)
class TaskQueue(Connected, TaskQueueOptions):
    """A queue of tasks: `async with TaskQueue(url, "research.tasks") as queue`. Submit to it, work on it, or both.

    Args:
        url: `amqp://user:password@host1,host2/%2Ffog`, or `memory://` for a broker in this process.
        name: the queue's. At the broker it is `work.<name>`, and the same with `.high` and `.low`.
        events: gets all log events (`TaskStarted`, `TaskRetried`, `TaskDeadLettered` ... of `fogactors.tasks.events`);
            without it failures are logged.

    Raises:
        ConfigError: an option is invalid.
    """

    url: str
    name: str
    events: Events | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        name = self.name
        if not _NAME.fullmatch(name) or name.endswith((".high", ".low")):
            raise ConfigError(
                f"{name!r:.120} cannot be a task queue: use letters, digits and . _ : - (at most 100), "
                "and do not end with .high or .low, which are its bands",
                code="invalid_name",
            )
        if self.priority not in ("bands", "levels"):
            raise ConfigError(f"{name}: priority is 'bands' or 'levels', not {self.priority!r}")
        is_embedded = self.url.startswith(MEMORY)
        if self.unknown_for_s is None:
            self.unknown_for_s = 0.0 if is_embedded else UNKNOWN_FOR_S
        if not 0 <= self.unknown_for_s <= MAX_DELAY_S:
            raise ConfigError(f"{name}: unknown_for_s must be from 0 to {MAX_DELAY_S:.0f} s, not {self.unknown_for_s}")
        for option in ("result_ttl_s", "idempotency_ttl_s"):
            if not 0 < (seconds := getattr(self, option)) < math.inf:
                raise ConfigError(f"{name}: {option} must be a number of seconds above 0, not {seconds}")
        if self.store is None and is_embedded:
            self.store = self.url
        self._routes = TaskRoutes((name,), name, self.exchange, self.declared, self.priority == "levels")
        self._handlers = Handlers(name)
        self._is_running = False
        self._drain_s = 0.0

    def __repr__(self) -> str:
        return f"<TaskQueue {self.name}>"

    async def _open(self, stack: AsyncExitStack) -> Session:
        # Not in `__post_init__`, because the process may have been forked since.
        self.source = self.source or f"{socket.gethostname()}-{os.getpid()}"
        client_name = f"{self.source}-{self.name}"
        self._store: Store = create_store(self.store, client_name) or Storeless(self.name)
        stack.push_async_callback(close_store, self._store)
        self._has_history = not self._store.transport.is_local  # no console can read a store in this process
        opened = Session.open(
            self.url, client_name, timeout=self.connect_timeout_s, max_body=self.max_body, events=self.events
        )
        session = await stack.enter_async_context(opened)
        await session.require_exchanges(self.exchange)
        if self._routes.levels and (found := session.bus.version) < LEVELS_SINCE:
            raise ConfigError(
                f"{self.name}: priority='levels' needs RabbitMQ 4.3, and this is {found[0]}.{found[1]}; use 'bands'"
            )
        await session.ensure_queues(self._routes)
        submitter = Submitter(
            session.bus,
            self._store,
            _single_tier("light", 1),
            publish_timeout_s=self.publish_timeout_s,
            max_time_limit_s=longest_s(self.consumer_timeout_s),
            idempotency_ttl_s=self.idempotency_ttl_s,
            result_ttl_s=self.result_ttl_s,
            routes=self._routes,
            history=self._has_history,
            max_body=self.max_body,
        )
        self._submitter = await stack.enter_async_context(submitter)
        return session

    async def _close(self) -> None:
        await self.stop()

    @property
    def submitter(self) -> Submitter:
        """The submitter behind `submit`. Raises `ConfigError` outside of `async with`."""
        _ = self.session  # raises when it is not open
        return self._submitter

    # -- submitting

    @step_decoder(lambda self, stored, _: self.handle(from_json(stored, str)))
    async def submit(
        self,
        task_type: str,
        data: Any = None,
        priority: int = 5,
        max_retries: int = 3,
        *,
        delay: float | None = None,
        time_limit: float | None = None,
        deadline: float | None = None,
        idempotency_key: str | None = None,
        correlation_id: str | None = None,
    ) -> Handle[Any]:
        """Publish a task; return when the broker has it. The handle is the task's id as text, with methods.

        Args:
            task_type: the type of the task; its handler is registered for it.
            data: whatever has a JSON form: a dict, a dataclass, a msgspec `Struct`; `{}` by default.
            priority: 0 to 10; higher ones are done first.
            max_retries: how often the task is retried when it fails.
            delay: seconds before which it does not start, give or take one.
            time_limit: seconds of one attempt; by default the handler's.
            deadline: seconds within which it must start; later it is not run.
            idempotency_key: the first submit with a key makes the task. Later ones of the same type, from any process
                and within `idempotency_ttl_s`, return its handle, whatever their data is. It needs the store.
            correlation_id: the conversation; by default that of the event, call or task whose handler submits this, and
                otherwise the task's own id.

        Raises:
            ConfigError: an argument is invalid, or there is no store for the key.
            WireError: the data has no JSON form.
            QueueFull, MessageTooLarge: the broker does not take it.
            StoreUnavailable: the store does not answer, and there is a key; nothing was published.
            BusUnavailable: there is no broker, but the task may have arrived. With an `idempotency_key` it can be
                submitted again without harm.
        """
        check_task_type(task_type)
        if not 0 <= max_retries <= MAX_RETRIES:
            raise ConfigError(f"{self.name}: max_retries must be from 0 to {MAX_RETRIES:,}, not {max_retries!r}")
        try:
            raw = Raw(b"{}" if data is None else to_json(data))
        except BAD_VALUE as error:
            raise WireError(f"task {task_type}: its data has no JSON form: {reason(error)}") from error
        TaskOptions(delay_s=delay, time_limit=time_limit, deadline_s=deadline)  # checks them
        handle = await self.submitter.submit_raw(
            task_type,
            raw,
            priority=priority_of(priority),
            level=priority,
            max_attempts=1 + max_retries,
            delay_s=delay,
            time_limit=time_limit,
            deadline_s=deadline,
            idempotency_key=idempotency_key,
            correlation_id=correlation_id,
        )
        return handle.of(self)

    def handle(self, task_id: str) -> Handle[Any]:
        """Return the handle of a task that was submitted elsewhere or earlier."""
        return Handle(task_id, None, self)

    async def wait(self, task_id: str, timeout: float) -> TaskResult:
        """Wait for the end of a task; see `Handle.outcome`."""
        if self.store is None:
            raise ConfigError(f"{self.name}: results are kept nowhere, because {NO_STORE}")
        return await self.submitter.wait(task_id, timeout)

    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation:
        """End a task as `cancelled`; see `Handle.cancel`."""
        return await self.submitter.cancel(task_id, name=name)

    async def where(self, task_id: str) -> TaskStatus:
        """Return where a task is; see `Handle.status`."""
        return await self.submitter.where(task_id)

    async def size(self) -> int:
        """Return how many tasks wait, without delayed ones and those that a worker has fetched. Raises
        `BusUnavailable`."""
        return sum([(await self.session.bus.inspect(queue)).ready for queue in self._routes.queues])

    # -- working

    def handler(self, task_type: str, **options: Unpack[HandlerOptions]) -> Callable[[F], F]:
        """Register a function as a decorator: `@queue.handler("report")`; see `register_handler`."""
        check_task_type(task_type)  # now: a bare `@queue.handler` would register nothing

        def register(fn: F) -> F:
            self.register_handler(task_type, fn, **options)
            return fn

        return register

    def register_handler(
        self,
        task_type: str,
        handler: Callable[[QueueTask[Any]], Any],
        *,
        retry: RetryPolicy = TASK_RETRY,
        time_limit: float | None = None,
        data_type: Any = None,
    ) -> None:
        """Let a function do the tasks of a type. It may be called more than once for a task.

        When it raises, the task is retried, and at last a dead letter. `RetryableError("...", delay=30)` asks for a
        delay, `PermanentError` gives up at once, `Skip` ends the task as done.

        Args:
            task_type: the type.
            handler: `async`, or a plain function, which runs in a thread. It takes one `QueueTask`, and what it returns
                is the result.
            retry, time_limit, data_type: See `HandlerOptions`.

        Raises:
            ConfigError: the function cannot handle tasks, or the type has a handler.
        """
        check_task_type(task_type)
        if task_type in self._handlers.names():
            raise ConfigError(f"{self.name} has a handler of {task_type} already; a type has one", code="duplicate")
        if time_limit is not None and not 0 < time_limit <= longest_s(self.consumer_timeout_s):
            raise ConfigError(
                f"{self.name}: the time limit of {task_type} must be above 0 and at most "
                f"{longest_s(self.consumer_timeout_s):g} s because of the broker's consumer timeout, not {time_limit}"
            )
        settings = TaskOptions(retry=retry, time_limit=time_limit)
        self._handlers.add(_Handler(task_type, handler, data_type, settings, self.name))

    async def start(self, *, concurrency: int = 1, prefetch: int | None = None, drain_s: float = DRAIN_S) -> None:
        """Begin to work; return when the worker runs.

        Args:
            concurrency: tasks that run at the same time.
            prefetch: tasks of each priority that this process holds, running ones included; by default `concurrency`.
                One that is held but cannot start waits here, even when another worker is idle.
            drain_s: seconds that running tasks may take after a stop.

        Raises:
            ConfigError: there is no handler, or an argument is invalid.
            SpecError: it works already.
            BusUnavailable, AccessRefused: as `Session.start`.
        """
        prefetch = concurrency if prefetch is None else prefetch
        if not 1 <= concurrency <= prefetch <= 10_000:
            raise ConfigError(
                f"{self.name}: 1 <= concurrency <= prefetch <= 10,000 must hold, not {concurrency} and {prefetch}"
            )
        if not 0 <= drain_s < math.inf:
            raise ConfigError(f"{self.name}: drain_s must be 0 or more and finite, not {drain_s}")
        if not self._handlers.names():
            raise ConfigError(f"{self.name} has no handler; give it one with @queue.handler('type')")
        for handler in self._handlers.definitions():
            handler.ready()
        session = self.session
        if self._is_running:
            raise SpecError(f"{self.name} is worked on already; one task queue works once", code="duplicate")
        config = ExecutorConfig(
            node=self.source,
            tier=self.name,
            look_ahead=prefetch - concurrency,
            adaptive_prefetch=False,
            drain_s=drain_s,
            unknown_for_s=self.unknown_for_s or 0.0,
            time_limit_s=min(TIME_LIMIT_S, longest_s(self.consumer_timeout_s)),
            result_ttl_s=self.result_ttl_s,
            publish_timeout_s=self.publish_timeout_s,
            max_body_bytes=self.max_body,
            consumer_timeout_s=self.consumer_timeout_s,
            now=self._store.clock.now,
            routes=self._routes,
            feed=False,
            history=self._has_history,
        )
        role, tiers = f"task-queue-{self.name}", _single_tier(self.name, concurrency)
        executor, control = build_worker(
            role, config, session.bus, self._store, self._handlers, tiers, ref=session.ref(EXECUTOR)
        )
        self._is_running, self._drain_s = True, drain_s
        try:
            for child in (control, executor):  # in this order, so that each running task can be found and cancelled
                await session.start(child, timeout=self.connect_timeout_s)
        except BaseException:
            with anyio.move_on_after(UNDO_S + drain_s, shield=True):
                await self.stop()
            raise

    async def stop(self) -> None:
        """Stop working. Running tasks may finish within `drain_s`; the rest goes back uncounted. Does nothing when it
        does not work."""
        if self._is_running and self._session is not None:
            try:  # `control` last: tasks can be found and cancelled while the worker drains
                await self._remove(EXECUTOR)
            finally:
                await self._remove(CONTROL)
        self._is_running = False  # not earlier, so that a stop that was cancelled can be repeated

    async def _remove(self, id_: str) -> None:
        if self._session is not None:
            with suppress(NoSuchChild):  # another call was quicker
                await self._session.stop(id_, drain_s=self._drain_s)

    async def run(self, *, concurrency: int = 1, prefetch: int | None = None, drain_s: float = DRAIN_S) -> None:
        """Work until SIGTERM or Ctrl-C, then let running tasks finish within `drain_s`, and return.

        For signals see `EventBus.run_forever`. Arguments and errors are those of `start`.
        """
        with stop_signal() as stopped:
            await self.start(concurrency=concurrency, prefetch=prefetch, drain_s=drain_s)
            await stopped.wait()
            await self.stop()


def _single_tier(name: str, slots: int) -> Tiers:
    return Tiers((Tier(name, float(slots), slots, slots),))


def check_task_type(task_type: str) -> None:
    """Check the type of a task. Raises `ConfigError`."""
    if not isinstance(task_type, str):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise ConfigError(
            f"the type of a task is text, as in `@queue.handler('report')`, not {task_type!r}", code="invalid_name"
        )
    if not task_type or len(task_type.encode()) > TYPE_LIMIT or any(each.isspace() for each in task_type):
        raise ConfigError(
            f"the type of a task is a word of at most {TYPE_LIMIT} bytes, not {task_type!r:.60}", code="invalid_name"
        )


class Handlers(Registry):
    """The handlers of a queue by task type."""

    def __init__(self, queue: str) -> None:
        super().__init__()
        self._queue = queue

    def _unknown(self, name: str) -> UnknownTask:
        known = ", ".join(self.names()) or "none"
        return UnknownTask(
            f"the worker of {self._queue} has no handler of {name!r} (it has: {known}); every worker of a queue needs "
            "all of its types"
        )


class _Handler(TaskDef[[QueueTask[Any]], Any]):
    """A handler in the form that the executor runs: a function of one task."""

    def __init__(
        self, task_type: str, fn: Callable[[Any], Any], data_type: Any, settings: TaskOptions, queue: str
    ) -> None:
        # Without the parent's `__init__`, which takes the function's parameters for the task's arguments.
        function = Function(fn)
        function.subject = f"{function.name} cannot handle tasks"
        self.name = task_type
        self.module = getattr(fn, "__module__", "")
        self.qualname = function.name
        self.mode: Mode = "async" if function.is_async else "thread"
        self.fn = fn
        self.settings = settings
        self._queue = queue
        self._data = function.data_decoder(QueueTask, data_type)
        self._args_shape = Any
        self._result = Decoder(function, lambda: Any)  # The submitter chooses the type of the result.

    def ready(self) -> None:
        self._data.ready()

    def decode_args(self, raw: Raw | bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
        try:
            return (self._data.decode(raw),), {}
        except BAD_VALUE as error:
            text = f"task {self.name}: its data does not fit {self.qualname}: {reason(error)}"
            raise TaskArgumentError(text) from error

    def bind(self, task: TaskMessage) -> tuple[tuple[Any, ...], dict[str, Any]]:
        (data,), _ = self.decode_args(task.args)
        given = QueueTask(
            task.name,
            data,
            task.id,
            queue=self._queue,
            priority=5 if task.level is None else task.level,
            retry_count=task.attempt - 1,
            max_retries=max(1, task.max_attempts) - 1,
            timeout_seconds=task.time_limit,
            created_at=task.created.timestamp(),
            status=compat.TaskStatus.PROCESSING,
            submitted=task.created,
            correlation_id=task.correlation_id,
        )
        keep(task.id, given)
        return (given,), {}
