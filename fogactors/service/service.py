"""The `Service` class, which defines an application's tasks, events and remote calls.

Clients and workers import the same service object::

    from fogactors import Service

    shop = Service("shop")


    @shop.task(priority="high", retry=5)
    async def charge(order: str, cents: int) -> str:
        return f"{order}: paid"


    async def main() -> None:
        async with shop:
            handle = await charge.submit("order-7", 1250)
            print(await handle.result(timeout=10))

`fogactors worker shop.jobs:shop` runs the tasks. With the URL `memory://`, a service runs its tasks in the submitting
process instead.

The `internals` module holds a service's state, `connection` decides when it connects, `link` opens its clients, and
`worker` runs its handlers. Every task module imports this module, so slow imports are deferred until they are needed.
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager
from functools import cached_property
from inspect import currentframe
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self, Unpack, cast, overload

from msgspec.structs import replace

from fogactors.errors import ConfigError, ScheduleError
from fogactors.service.internals import ServiceInternals, ServiceSubscription
from fogactors.tasks.define.context import step_decoder
from fogactors.tasks.define.decorator import TaskDecorator
from fogactors.tasks.define.handle import Handle
from fogactors.tasks.define.registry import services
from fogactors.tasks.define.resources import Resource, Use
from fogactors.tasks.define.task import AsyncTaskDef, SyncTaskDef, TaskCall, TaskDef
from fogactors.tasks.define.unawaited import must_await
from fogactors.util.durations import Duration, to_seconds
from fogactors.wire.calls import from_json
from fogactors.wire.ids import FLOW
from fogactors.wire.signatures import Function
lazy from fogactors.core import ChildSpec, SupervisorSpec
lazy from fogactors.features.actors.define import ActorType, Durable, type_of
lazy from fogactors.features.actors.store import KeyPage
lazy from fogactors.features.flows.define import Flow
lazy from fogactors.features.flows.handle import FlowHandle
lazy from fogactors.features.history.search import MAX_LIMIT, Moment, TaskSummary, task_filter
lazy from fogactors.features.messaging.event import Event, check_subscription
lazy from fogactors.features.messaging.events import EVENT_RETRY
lazy from fogactors.features.schedules.timing import TimingOptions
lazy from fogactors.runtime.config.settings import Settings
lazy from fogactors.service.background import JobOptions, define_job
lazy from fogactors.service.blocking.service import BlockingService
lazy from fogactors.service.blocking.testing import KitContext, running_in_kit
lazy from fogactors.service.limits import Limits
lazy from fogactors.service.link import settings_of
lazy from fogactors.service.nodes import Node
lazy from fogactors.service.rpc import RemoteFunction
lazy from fogactors.service.schedules import Schedules
lazy from fogactors.tasks.client import collect
lazy from fogactors.tasks.define.retry import RetryPolicy
lazy from fogactors.wire.sites import UplinkStatus
lazy from fogactors.wire.values import codec_for


class _EveryDecorator(Protocol):
    @overload
    def __call__[D: TaskDef[..., Any]](self, fn: D, /) -> D: ...  # pyright: ignore[reportOverlappingOverload]
    @overload
    def __call__[**P, R](  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTaskDef[P, R]: ...
    @overload
    def __call__[**P, R](self, fn: Callable[P, R], /) -> SyncTaskDef[P, R]: ...


class _ResourceDecorator(Protocol):
    @overload
    def __call__[T](self, function: Callable[..., AsyncIterator[T]], /) -> Resource[T]: ...
    @overload
    def __call__[T](self, function: Callable[..., Iterator[T]], /) -> Resource[T]: ...


class _RpcDecorator(Protocol):
    @overload
    def __call__[**P, R](  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> RemoteFunction[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, R](self, fn: Callable[P, R], /) -> RemoteFunction[P, R, R]: ...


class Service:
    """A collection of an application's tasks, schedules, event handlers, remote functions, actors and background jobs.

    Create one service at module level, and import it in both clients and workers::

        shop = Service("shop")


        @shop.task(priority="high", retry=5)
        async def charge(order: str, cents: int) -> str:
            return f"{order}: paid"


        async def main() -> None:
            async with shop:
                handle = await charge.submit("order-7", 1250)
                print(await handle.result(timeout=10))

    Creating a service does not connect it. Connect with `async with shop`, or pass `shop.lifespan` to an ASGI
    framework. In a worker, the service connects on first use, so tasks can submit other tasks. Use `shop.blocking` in
    synchronous code and `shop.testing()` in tests.

    Each service has dedicated task queues, which the workers of other services do not consume. The queues are declared
    by the first worker or client that has permission to do so.

    Args:
        name: The service name: up to 50 lowercase letters, digits, `-` and `_`, starting with a letter or digit.
            Clients and workers must use the same name.
        url: The broker URL, such as `amqp://user:password@host1,host2/%2Ffog`. Defaults to `FOGACTORS_BUS__URL`,
            `[bus] url` in `actors.toml` or `FOGACTORS_URL`, in that order. If none of them is set, the service connects
            to its `fogactors up` instance. If it has none, connecting raises `BusUnavailable`. With `memory://`, the
            service runs in this process, and its unfinished work is lost at exit.
        store: The URL of the store that holds results, flows, schedules and limits, such as
            `redis://user:password@host/0`. Defaults to `FOGACTORS_STORE__URL`, `[store] url` in `actors.toml` or
            `FOGACTORS_URL`, in that order. It does not need to be set for `fogactors up` or in-process mode, which
            include a store.

    Attributes:
        name: The service name.
        url: The `url` argument, or `None` if the broker URL comes from the settings.
        store: The `store` argument, or `None` if the store URL comes from the settings.
        task: The decorator that registers a function as a task of this service. Use it as `@shop.task`, or with the
            same options as `fogactors.task`, such as `@shop.task(tier="heavy")`.

    Raises:
        ConfigError: The name is invalid.
    """

    _name_pattern = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")

    def __init__(self, name: str, *, url: str | None = None, store: str | None = None) -> None:
        if not self._name_pattern.fullmatch(name):
            raise ConfigError(
                f"invalid service name {name!r:.80}: use 1-50 lowercase letters, digits, - and _ (no leading - or _)",
                code="invalid_name",
            )
        self.name = name
        self.url = url
        self.store = store
        self.internals = ServiceInternals(self, _caller_directory())
        """The state that the rest of fogactors uses. It is not part of the public API.

        :meta private:
        """
        self.task = TaskDecorator(self.internals.registry, lambda: self.internals)
        services[name] = self.internals

    def __repr__(self) -> str:
        return f"<Service {self.name}>"

    # -- definitions

    @overload
    def resource[T](self, function: Callable[..., AsyncIterator[T]], *, per_process: bool = False) -> Resource[T]: ...
    @overload
    def resource[T](self, function: Callable[..., Iterator[T]], *, per_process: bool = False) -> Resource[T]: ...
    @overload
    def resource(self, *, per_process: bool = False) -> _ResourceDecorator: ...
    def resource(self, function: Callable[..., Any] | None = None, *, per_process: bool = False) -> Any:
        """Register a resource, such as a database pool, that tasks and handlers share.

        A worker process opens the resource once, before it accepts work, and closes it after it has drained. A function
        receives the resource through a parameter whose default is `use(resource)`::

            @shop.resource(per_process=True)
            async def db() -> AsyncIterator[Pool]:
                async with create_pool(DSN) as pool:
                    yield pool


            @shop.task
            async def charge(order: str, pool: Pool = use(db)) -> None: ...

        For tasks with `process=True`, each child process opens the resource when it first runs such a task.

        Args:
            function: A synchronous or asynchronous generator function without parameters. It opens the resource, yields
                it once and then closes it.
            per_process: Whether every worker process may open a separate copy, as with a connection pool. Unless all
                resources allow this, a worker defaults to one process instead of one per core, because a resource may
                own a device or a large model.

        Returns:
            The resource to pass to `use`, or a decorator that returns one if `function` is omitted.

        Raises:
            ConfigError: The function is not a generator function, or it has parameters.
        """

        def define(function: Callable[[], Any]) -> Resource[Any]:
            resource = Resource[Any](function, per_process=per_process)
            self.internals.all_resources.append(resource)
            return resource

        return define if function is None else define(function)

    def every(
        self,
        cron: str = "",
        *,
        name: str | None = None,
        args: Mapping[str, Any] | None = None,
        **options: Unpack[TimingOptions],
    ) -> _EveryDecorator:
        """Return a decorator that runs a task on a cron schedule or at an interval.

        Each scheduled run is submitted only once, regardless of how many workers are running. If the decorated function
        is not yet a task, it is registered as one. To set retries or other task options, put `@shop.task(...)` below
        this decorator::

            @shop.every("30 2 * * *", tz="Europe/Berlin")
            @shop.task(retry=2)
            async def backup() -> None: ...


            @shop.every(minutes=5)
            async def refresh() -> None: ...

        Args:
            cron: A cron expression with five fields, as in crontab(5). Omit it to use an interval.
            name: The schedule name: up to 100 letters, digits and `_ . : @ -`. Defaults to the function's name.
            args: The keyword arguments to pass to each run.
            **options: The timing options, which are listed below.

        Keyword Args:
            seconds, minutes, hours, days: The interval between runs, as an alternative to `cron`.
            tz: The time zone of the cron expression. Defaults to UTC.
            overlap: What to do when a run is due before the previous run has finished: `skip` the new run (the
                default), `queue` one run, `allow` both runs, or `replace` the previous run.
            missed: What to do with runs that were not submitted within a minute of their scheduled time: submit only
                the latest (`once`, the default), submit all of them (`all`), or submit none (`skip`).
            missed_within_s: With `missed="once"`, the maximum number of seconds that the run may be late. Defaults to
                one year, so even a yearly schedule runs after an outage.
            missed_max: With `missed="all"`, the maximum number of missed runs to submit. The most recent ones are
                chosen. Defaults to 100.

        Returns:
            A decorator that registers the schedule and returns the task.

        Raises:
            ScheduleError: An option is invalid, the cron expression never matches, or the name is already in use.
        """
        if callable(cron):
            raise ScheduleError('@every requires a schedule, such as @every("30 2 * * *") or @every(minutes=5)')

        def define(fn: Any) -> Any:
            task = cast("TaskDef[..., Any]", fn if isinstance(fn, TaskDef) else self.task(fn))
            self.schedules.declare(name or task.__name__, task, args or {}, cron, options)
            return task

        return define

    @cached_property
    def schedules(self) -> Schedules:
        """The service's schedules, which you can add, list, run, pause, resume and remove at run time.

        The service must be connected before you call these methods::

            await shop.schedules.add("digest-ada", digest.call("ada"), "0 8 * * MON")
            await shop.schedules.pause("digest-ada")

        To define a schedule in code, use `every`.
        """
        return Schedules(self, self.internals.send)

    @cached_property
    def limits(self) -> Limits:
        """The service's limits, which you can override at run time, and whose keys you can cancel.

        The service must be connected before you call these methods::

            await shop.limits.set(sync, key="acme", rate="20/s")
            await shop.limits.cancel(tenant="acme")
        """
        return Limits(self.internals)

    def on[F: Callable[..., Any]](
        self,
        pattern: str,
        *,
        group: str | None = None,
        retry: RetryPolicy | int = 3,
        concurrency: int = 1,
        time_limit: Duration = 60.0,
    ) -> Callable[[F], F]:
        """Return a decorator that registers a function as an event handler.

        The service's workers share the matching events, so each event is delivered to one of them. Events that are
        published while no worker is running stay queued. The handler receives an `Event` and may be called more than
        once for the same event. A synchronous handler runs in a thread::

            @shop.on("order.*.paid")
            async def send_receipt(event: Event[Payment]) -> None: ...

        Args:
            pattern: The event types to handle. `*` matches one word, and `#` matches any number of words.
            group: The consumer group, which defaults to the service name. Each group receives a copy of every matching
                event. Two handlers for the same pattern must use different groups.
            retry: A retry policy, or the maximum number of retries. With a number, the delays are 1, 4 and 16 seconds,
                and so on. Defaults to 3 retries.
            concurrency: The number of events that each worker process handles concurrently. With the default of 1, it
                handles events in order, except for retries and events that are redelivered repeatedly.
            time_limit: The time limit for each attempt, in seconds. Defaults to 60, and can be at most 1,500.

        Returns:
            A decorator that registers the handler and returns it unchanged.

        Raises:
            ConfigError: The pattern or group is invalid, or the group already has a handler for the pattern.
        """
        group = group or self.name
        check_subscription(pattern, group)
        subscriptions = self.internals.event_handlers
        if any(existing.pattern == pattern and existing.group == group for existing in subscriptions):
            raise ConfigError(
                f"group {group} already has a handler for {pattern}; use group='...' to put this one in another group",
                code="duplicate",
            )
        options = {"retry": _retry_policy(retry), "concurrency": concurrency, "time_limit": time_limit}

        def define(handler: F) -> F:
            uses = Function(handler).pop_injected(Use)
            subscriptions.append(ServiceSubscription(pattern, handler, uses, group, options))
            return handler

        return define

    @overload
    def rpc[**P, R](  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> RemoteFunction[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def rpc[**P, R](self, fn: Callable[P, R], /) -> RemoteFunction[P, R, R]: ...
    @overload
    def rpc(self, /, *, name: str | None = None, concurrency: int = 100, on: str | None = None) -> _RpcDecorator: ...
    def rpc(
        self,
        fn: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        concurrency: int = 100,
        on: str | None = None,
    ) -> Any:
        """Register a function that other processes can call remotely.

        Use this decorator with or without options. The service's workers run the function::

            @shop.rpc
            async def estimate(grams: float) -> float:
                return grams * 0.04


            cost = await estimate.call(125.5)

        Args:
            fn: The function. A synchronous function runs in a thread.
            name: The name to register. Defaults to the function's name. Clients in other languages call the function as
                `<service>.<name>`.
            concurrency: The number of calls that each worker process handles concurrently. Defaults to 100.
            on: The label or node name that a worker must have to run the function. As with tasks, in-process mode and
                the test kit ignore this option.

        Returns:
            A `RemoteFunction`, or a decorator that returns one if `fn` is omitted.

        Raises:
            ConfigError: The function's arguments cannot be passed by keyword, or the name is already in use.
            TaskDefinitionError: The label is invalid.
        """

        def define(fn: Callable[..., Any]) -> RemoteFunction[..., Any, Any]:
            function = RemoteFunction[..., Any, Any](fn, self.name, name, self.internals.call, concurrency, on)
            if function.name in self.internals.functions:
                raise ConfigError(
                    f"remote function {function.name} already exists; rename this one with name='...'", code="duplicate"
                )
            self.internals.functions[function.name] = function
            return function

        return define if fn is None else define(fn)

    @overload
    def background[J: Callable[..., Awaitable[object]] | ChildSpec | SupervisorSpec](
        self, job: J, /, **options: Unpack[JobOptions]
    ) -> J: ...
    @overload
    def background[J: Callable[..., Awaitable[object]] | ChildSpec | SupervisorSpec](
        self, /, **options: Unpack[JobOptions]
    ) -> Callable[[J], J]: ...
    def background(self, job: Any = None, /, **options: Unpack[JobOptions]) -> Any:
        """Register a long-running coroutine function or a supervision tree that each worker supervises.

        If the job raises an exception, the worker logs it and restarts the job with backoff. A function that returns is
        not restarted. At shutdown, the function is cancelled before tasks drain, and has 5 seconds to exit::

            @shop.background(on="camera")
            async def watch() -> None:
                async for path in frames():
                    await shrink.submit(path)

        Args:
            job: An `async` function whose parameters all have defaults, such as `use(resource)`. To run actors, pass a
                `SupervisorSpec` or a `ChildSpec` instead.
            **options: The options, which are listed below.

        Keyword Args:
            name: The job's name: up to 200 letters, digits and `_ . : -`. Defaults to the function's name or the
                spec's ID.
            on: The label or node name that a worker must have to run the job. By default, every worker runs it. As
                with tasks, in-process mode and the test kit ignore this option.
            singleton: Whether only one worker at a time runs the function. If that worker dies, another takes over
                within 15 seconds. Two copies can overlap if a worker is frozen or cannot reach the store. Defaults to
                false.
            in_tests: Whether the test kit runs the job. Defaults to true.

        Returns:
            The unchanged `job`, or a decorator if `job` is omitted.

        Raises:
            ConfigError: The function is synchronous or requires arguments, an option is invalid, or another job has
                the same name.
            SpecError: The supervision tree is invalid.
        """

        def define[J: Callable[..., Awaitable[object]] | ChildSpec | SupervisorSpec](target: J) -> J:
            defined = define_job(target, **options)
            if defined.name in self.internals.background_jobs:
                raise ConfigError(f"background job {defined.name} already exists; rename this one", code="duplicate")
            self.internals.background_jobs[defined.name] = defined
            return target

        return define if job is None else define(job)

    @overload
    def actor[A: Durable](self, cls: type[A], /) -> type[A]: ...
    @overload
    def actor[A: Durable](
        self,
        /,
        *,
        name: str | None = None,
        version: int = 1,
        retry: RetryPolicy | int = 3,
        time_limit: Duration = 60.0,
        concurrency: int = 256,
        on: str | None = None,
    ) -> Callable[[type[A]], type[A]]: ...
    def actor(
        self,
        cls: Any = None,
        /,
        *,
        name: str | None = None,
        version: int = 1,
        retry: RetryPolicy | int = 3,
        time_limit: Duration = 60.0,
        concurrency: int = 256,
        on: str | None = None,
    ) -> Any:
        """Register a subclass of `Durable` as a durable actor, which the service's workers run.

        Use this decorator with or without options::

            @shop.actor(retry=5)
            class Cart(Durable):
                items: list[str] = []

                async def add(self, item: str) -> None:
                    self.items.append(item)


            await Cart.ref("ada").tell(Cart.add, "tea")

        Args:
            cls: The class.
            name: The name under which states and messages are stored. Defaults to the class's name. Set it to keep the
                existing actors when you rename the class.
            version: The version of the state's format. Older states are converted by `Durable.upgrade`. Defaults to 1.
            retry: A retry policy for tells and timers, or the maximum number of retries. With a number, the delays are
                1, 4 and 16 seconds, and so on. The actor's other messages wait in the meantime. Defaults to 3 retries.
            time_limit: The time limit for each turn, in seconds. Defaults to 60.
            concurrency: The maximum number of this class's actors that one worker process runs at once. Other classes
                are not affected. Defaults to 256.
            on: The label or node name that a worker must have to run the actors. By default, every worker runs them.
                As with tasks, in-process mode and the test kit ignore this option.

        Returns:
            The unchanged class, or a decorator if `cls` is omitted.

        Raises:
            ConfigError: The class or an option is invalid, or the name is already in use.
        """

        def define(target: Any) -> Any:
            if not (isinstance(target, type) and issubclass(target, Durable)):
                raise ConfigError(f"@actor requires a subclass of fogactors.Durable, not {target!r:.80}")
            actor_name = name or target.__name__
            if actor_name in self.internals.actor_types:
                raise ConfigError(
                    f"actor {actor_name} already exists; rename this one with name='...'", code="duplicate"
                )
            self.internals.actor_types[actor_name] = ActorType(
                cls=target,
                service=self.name,
                name=actor_name,
                version=version,
                retry=_retry_policy(retry),
                time_limit=to_seconds(time_limit),
                on=on,
                concurrency=concurrency,
                client=lambda: self.internals.actor_client,
                run_blocking=lambda function: self.blocking.run_in_loop(lambda _: function()),
            )
            return target

        return define if cls is None else define(cls)

    async def actor_keys(self, cls: type[Durable], cursor: str = "") -> KeyPage:
        """List one page of actor keys for a class. Only actors that have a stored state are included.

        A key that exists throughout the listing appears on at least one page. The pages are in no particular order.

        Args:
            cls: The actor class.
            cursor: The `cursor` of the previous page, or an empty string for the first page.

        Returns:
            The keys, and the cursor for the next page.

        Raises:
            StoreUnavailable: The store is unavailable.
            ConfigError: The class is not registered, or the cursor is invalid.
            UsageError: The service is not connected.
        """
        kind = type_of(cls)
        if kind.service != self.name:
            raise ConfigError(f"actor {kind.name} belongs to service {kind.service}; use that service instead")
        if cursor and not (cursor.isascii() and cursor.isdigit()):
            raise ConfigError(f"invalid cursor {cursor!r:.40}; pass the cursor of the previous page")
        return await self.internals.use(lambda client: client.actor_keys(kind.path, cursor))

    # -- the connection

    async def __aenter__(self) -> Self:
        """Connect the service. Nested and concurrent blocks share one connection.

        Returns:
            This service.

        Raises:
            BusUnavailable: No broker was reachable within `[bus] boot_wait_s`.
            AccessRefused: The broker rejected the username or password.
            TopologyMismatch: The queues are missing, and the broker user lacks permission to declare them.
            ConfigError: The settings are invalid.
        """
        if not (self.internals.is_relayed or self.internals.connection.is_borrowed):
            await self.internals.connection.acquire()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        """Release the connection. When the last `async with` block exits, drain any in-process tasks and disconnect."""
        if not (self.internals.is_relayed or self.internals.connection.is_borrowed):
            await self.internals.connection.release()

    if not TYPE_CHECKING:  # Hide these methods so that type checkers still reject a synchronous `with`.

        def __enter__(self):
            raise TypeError(
                f"{self.internals.title} requires `async with`; in synchronous code, use `with service.blocking`"
            )

        def __exit__(self, *exc_info): ...

    @asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:
        """Keep the service connected while an ASGI application runs.

        Pass this method as the application's lifespan handler::

            app = FastAPI(lifespan=shop.lifespan)

        On startup, it raises the same errors as `async with shop`.

        Args:
            app: The application, which the framework passes in. It is ignored.
        """
        async with self:
            yield

    @cached_property
    def blocking(self) -> BlockingService:
        """The synchronous interface to this service, for Flask, scripts and other code that cannot use `await`.

        It provides `submit`, `submit_many`, `submit_each`, `nodes`, `handle`, `flow`, `publish`, `call` and `limits`.
        It connects on first use and is thread-safe::

            handle = shop.blocking.submit(charge, "order-7", 1250)
            print(handle.result(timeout=10))

        Its methods raise `UsageError` if they would block a running event loop, other than that of a Jupyter notebook.
        """
        return BlockingService(self)

    def testing(
        self, *, background: bool = True, resources: Mapping[Resource[Any], object] | None = None, **options: Any
    ) -> KitContext:
        """Run the service's tasks, event handlers, remote functions and actors on an in-memory broker during a test.

        The service is connected to the test system for the duration of the block, regardless of its URLs. The limits
        and schedules in `actors.toml` still apply. By default, delays such as the wait before a retry are skipped::

            async with shop.testing() as fog:
                handle = await charge.submit("order-7", 1250)
                assert await handle.result(timeout=1) == "paid"

        Args:
            background: Whether to run the service's background jobs. Defaults to true.
            resources: The values to use instead of opening some resources, such as `{db: FakePool()}`.
            **options: Keyword arguments for `fogactors.testing.fog`.

        Returns:
            A context manager that yields the object for controlling the test system. `async with` yields a `Fog`. In a
            synchronous test, `with` yields a `BlockingFog`.

        Raises:
            UsageError: The service is already connected. This is raised on entering the block.
            ConfigError: A key of `resources` is not a resource of this service. This is also raised on entering.
        """
        return KitContext(lambda: running_in_kit(self, background, resources or {}, options))

    async def settings(self) -> Settings:
        """Return the settings that the service connects with.

        Raises:
            BusUnavailable: The service's `fogactors up` instance did not start within `[bus] boot_wait_s`.
            ConfigError: The settings are invalid.
        """
        return await settings_of(self)

    # -- tasks

    @overload
    async def submit[R](self, task: Flow[R], /) -> FlowHandle[R]: ...
    @overload
    async def submit[R](self, task: TaskCall[R], /) -> Handle[R]: ...
    @overload
    async def submit[**P, R](self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]: ...
    @must_await("service.blocking.submit(task, ...)")
    @step_decoder(lambda self, stored, call: call.args[0].restore_handle(from_json(stored, str), self.internals))
    async def submit[**P, R](
        self, task: TaskDef[P, R] | TaskCall[R] | Flow[R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Handle[R]:
        """Submit a task or a flow, and wait for the broker to confirm it.

        `shop.submit(charge, ...)` is equivalent to `charge.submit(...)`. For flows, see `Flow.submit`.

        Args:
            task: The task or flow to submit, or a call that `task.call(...)` has prepared.
            *args: Positional arguments for the task. A flow or a call does not accept arguments.
            **kwargs: Keyword arguments for the task.

        Returns:
            A `Handle` for a task. A `FlowHandle` for a flow, or for a task whose return annotation is a flow.

        Raises:
            TaskArgumentError: The arguments do not match the task's signature.
            TaskDefinitionError: The task belongs to another service, or arguments were passed with a flow or a call.
            BusUnavailable: The broker is unavailable. It may still have received the task. If the task has an
                `idempotency_key`, it is safe to submit it again.
            QueueFull: The task's queue is full.
            MessageTooLarge: The message exceeds `[bus] max_body_bytes` or the broker's size limit.
            UsageError: The service is not connected.
        """
        return await self.internals.submit(task, *args, **kwargs)

    @must_await("service.blocking.submit_many(calls)")
    @step_decoder(lambda self, stored, _: [_handle_of(self, work_id) for work_id in from_json(stored, list[str])])
    async def submit_many[R](self, calls: Iterable[TaskCall[R] | Flow[R]]) -> list[Handle[R]]:
        """Submit several tasks or flows concurrently, and wait until all of them are confirmed.

        For example::

            handles = await shop.submit_many(charge.call(order) for order in orders)

        Args:
            calls: The flows, and the tasks with their arguments, as returned by `task.call(...)`.

        Returns:
            One handle for each task or flow, in the same order.

        Raises:
            PartiallySubmitted: Some tasks were not submitted. The error's `handles` attribute lists those that were.
            UsageError: The service is not connected.
        """
        return await self.internals.submit_many(calls)

    @must_await("service.blocking.submit_each(task, ...)")
    @step_decoder(lambda self, stored, call: call.args[0].restore_handles(stored, self.internals))
    async def submit_each[**P, R](
        self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> dict[str, Handle[R]]:
        """Submit a task once for each node. See `TaskDef.submit_each` for details and exceptions.

        Args:
            task: The task to submit.
            *args: Positional arguments for the task.
            **kwargs: Keyword arguments for the task.

        Returns:
            One handle for each node, by node name.
        """
        return await self.internals.submit_each(task, *args, **kwargs)

    async def find_tasks(
        self,
        *,
        name: TaskDef[..., Any] | str | None = None,
        state: str | None = None,
        since: Moment | None = None,
        until: Moment | None = None,
        text: str | None = None,
        limit: int = 50,
    ) -> list[TaskSummary]:
        """Search the history for this service's tasks, as `fogactors task list` does.

        The history can lag by about a second. The first search reads all of it, and later ones read only new records.

        Args:
            name: A task, its full name, or a pattern such as `shop.*`.
            state: One of the states of `TaskSummary`, such as `failed`.
            since: The earliest time of a task's latest record: an aware `datetime`, or an age such as
                `timedelta(hours=2)`, `7200` or `"2h"`.
            until: The latest time of that record, in the same forms.
            text: Words that must all appear in the ID, name, arguments or error. `key=value` matches an argument.
            limit: The maximum number of tasks, up to 10,000. Defaults to 50.

        Returns:
            The matching tasks and flows, most recently updated first.

        Raises:
            ConfigError: An option is invalid, or the history is disabled.
            StoreRejected: The store's user does not have the role `operator`.
            StoreUnavailable: The store is unavailable.
            UsageError: The service is not connected, or the caller's context does not support searches.
        """
        if not 1 <= limit <= MAX_LIMIT:
            raise ConfigError(f"limit must be from 1 to {MAX_LIMIT}, not {limit}; use `until` to read older tasks")
        pattern = name.name if isinstance(name, TaskDef) else name
        wanted = task_filter(pattern or "", state or "", since, until, text or "")
        return await self.internals.use(lambda client: client.find_tasks(wanted, limit))

    async def nodes(self, label: str | None = None) -> list[Node]:
        """List the nodes that are running a worker for this service's tasks.

        The list is based on heartbeats, so a node that has crashed stays in it for up to `[heartbeat] ttl_s`.
        It includes every edge site that is enrolled to run the service, even if the site is offline.

        Args:
            label: If given, only the nodes with this label or name are listed.

        Returns:
            The nodes, sorted by name.

        Raises:
            StoreUnavailable: The store is unavailable or rejects writes, so nodes cannot send heartbeats.
            UsageError: The service is not connected.
        """
        return await self.internals.use(lambda client: client.nodes(label))

    async def uplink(self) -> UplinkStatus | None:
        """Read the state of the uplink, if the service is connected to an edge site.

        Returns:
            The state of the uplink, or `None` anywhere else, including at the center.

        Raises:
            StoreUnavailable: The site is not running.
            UsageError: The service is not connected.
        """
        return await self.internals.use(lambda client: client.uplink())

    def handle(self, task_id: str) -> Handle[Any]:
        """Return a handle for an existing task, even one that was submitted by another process.

        Args:
            task_id: The task ID. This method does not check that the task exists.

        Returns:
            A handle for retrieving the task's result, checking its status or cancelling it.
        """
        return Handle(task_id, None, self.internals)

    async def results[R](self, handles: Iterable[Handle[R]], timeout: Duration) -> list[R]:
        """Wait for many tasks, and return their values in order. This is faster than a loop over `Handle.result`.

        Args:
            handles: The handles of this service's tasks or flows.
            timeout: The maximum time to wait for all of them, in seconds.

        Returns:
            The value of each task.

        Raises:
            TaskFailed: A task failed. The first such task in `handles` is reported, and the others keep running.
            ResultTimeout: A task did not finish in time. See `Handle.result` for other errors.
        """
        return await collect.results(self.internals.read_many, collect.to_handles(handles, self.handle), timeout)

    async def as_completed[R](self, handles: Iterable[Handle[R]], timeout: Duration) -> AsyncGenerator[Handle[R]]:
        """Yield each handle as soon as its task has finished, like `concurrent.futures.as_completed`.

        Args:
            handles: The handles of this service's tasks or flows.
            timeout: The maximum time to wait for all of them, in seconds.

        Yields:
            The handle of each task, whether the task succeeded or not. Call its `result` method to get the value.

        Raises:
            ResultTimeout: A task did not finish in time. See `Handle.outcome` for other errors.
        """
        pending = collect.to_handles(handles, self.handle)
        async with aclosing(collect.completed(self.internals.read_many, pending, timeout)) as batches:
            async for batch in batches:
                for index in batch:
                    yield pending[index]

    # -- flows

    def flow(self, flow_id: str) -> FlowHandle[Any]:
        """Return a handle for an existing flow, even one that was submitted by another process.

        Args:
            flow_id: The flow ID. This method does not check that the flow exists.

        Returns:
            A handle for retrieving the flow's result, inspecting its steps or cancelling it.
        """
        return self.internals.flow(flow_id)

    # -- events and calls

    @must_await("service.blocking.publish(...)")
    @step_decoder(lambda self, stored, _: _decode_event(stored))
    async def publish(self, event_type: str, data: Any = None, *, event_id: str | None = None) -> Event[Any]:
        """Publish an event, and wait for the broker to confirm it.

        The event is delivered to every subscription whose pattern matches, including those of other services.

        Args:
            event_type: The event type, as dot-separated words. The convention is `service.entity.action`.
            data: The JSON-serializable payload. Defaults to `{}`.
            event_id: The event's ID, which is random by default. To retry a publish that may have reached some
                handlers, pass the same ID again, so that they drop the duplicate.

        Returns:
            The published event.

        Raises:
            ConfigError: The event type is invalid.
            UsageError: The service is not connected.
            WireError: The data is not JSON serializable.
            BusUnavailable: The broker is unavailable. It may still have received the event.
            QueueFull: The broker rejected the event because a queue is full.
            MessageTooLarge: The message exceeds `[bus] max_body_bytes` or the broker's size limit.
        """
        return await self.internals.publish(event_type, data, event_id)

    async def dead_letter(self, name: str, body: bytes, error: Exception) -> None:
        """Store malformed input from another system as a dead letter, and wait for the broker to confirm it.

        Operators can inspect, export and purge the dead letter, but cannot replay it. Its reason is `malformed`.

        Args:
            name: The name under which the dead letter is listed, such as the source of the input.
            body: The input. It is omitted if the dead letter would exceed the message size limit.
            error: The reason why the input was rejected.

        Raises:
            BusUnavailable: The broker is unavailable. It may still have received the dead letter.
            AccessRefused: The broker user has neither the role `task-worker` nor `event-subscriber`.
            UsageError: The service is not connected, or the caller is an actor's turn, an offloadable task or a child
                process.
        """
        await self.internals.send(lambda client: client.dead_letter(name, body, error))


def _caller_directory() -> Path:
    """Return the directory of the first module on the call stack other than this module."""
    frame = currentframe()
    while frame is not None and frame.f_globals is globals():
        frame = frame.f_back
    if frame is None:
        return Path()
    return Path(frame.f_globals.get("__file__") or "").parent


def _retry_policy(retry: RetryPolicy | int) -> RetryPolicy:
    if isinstance(retry, int):
        return replace(EVENT_RETRY, attempts=1 + retry)
    return retry


def _decode_event(stored: bytes) -> Event[Any]:
    return codec_for(Event).decode(stored, allows_subset=True)


def _handle_of(service: Service, work_id: str) -> Handle[Any]:
    return service.flow(work_id) if work_id.endswith(FLOW) else service.handle(work_id)
