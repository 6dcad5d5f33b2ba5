"""`Service`: the front door of an application. Its tasks, events and calls, for programs and for workers.

    from fogactors import Service

    shop = Service("shop")


    @shop.task(priority="high", retry=5)
    async def charge(order: str, cents: int) -> str: ...


    async def main() -> None:
        async with shop:
            handle = await charge.submit("order-7", 1250)
            print(await handle.result(timeout=10))

`fogactors worker shop.jobs:shop` runs them. A service that has no broker configured and has never used
`fogactors up` runs them in the submitting process, in memory.

Modules of tasks import this, and worker processes import those: so all that needs a connection is imported late.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import sys
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from importlib import import_module
from inspect import currentframe
from pathlib import Path
from traceback import extract_tb
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, Self, TypeVar, Unpack, cast, overload

import anyio
from anyio.lowlevel import RunVar
from msgspec.structs import replace

from fogactors.bridge import LoopCall
from fogactors.calls import Function, from_json
from fogactors.errors import (
    BusError,
    ConfigError,
    ScheduleError,
    StoreUnavailable,
    TaskDefinitionError,
)
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.context import step_decoder
from fogactors.tasks.process import is_worker_process
from fogactors.tasks.resources import Resource, Use, opened, with_resources
from fogactors.tasks.slot import waiting
from fogactors.tasks.task import AsyncTaskDef, Registry, SyncTaskDef, TaskCall, TaskDecorator, TaskDef
from fogactors.tasks.tracing import correlation_id, traced

if TYPE_CHECKING:
    from types import TracebackType

    from fogactors.config.settings import Settings
    from fogactors.messages import TaskResult
    from fogactors.messaging.event import Event
    from fogactors.messaging.events import EventBus
    from fogactors.messaging.rpc_client import RPCClient
    from fogactors.messaging.session import Session
    from fogactors.runtime.program import Program
    from fogactors.service.blocking import BlockingService
    from fogactors.service.rpc import RemoteFunction
    from fogactors.service.schedules import Schedules
    from fogactors.store.flows import FlowStore
    from fogactors.tasks.client.submitter import Submitter
    from fogactors.tasks.client.tracker import Cancellation, TaskStatus
    from fogactors.tasks.flows.define import Flow
    from fogactors.tasks.flows.handle import FlowHandle
    from fogactors.tasks.flows.submit import Submission
    from fogactors.tasks.retry import RetryPolicy
    from fogactors.tasks.routes import TaskRoutes
    from fogactors.tasks.schedules.manage import ScheduleClient
    from fogactors.tasks.schedules.timing import TimingOptions
    from fogactors.testing import Fog


P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
D = TypeVar("D", bound=TaskDef[..., Any])
F = TypeVar("F", bound=Callable[..., Any])

BLOCKED_S: Final = 5.0
"""Seconds in which an event loop must begin with a call from another thread."""
CONNECT_S: Final = 10.0
"""Seconds in which a lost connection must be back before events and calls open their part of it."""

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")
_log: Final = logging.getLogger("fogactors.service")


@dataclass(frozen=True, slots=True)
class Link:
    """The connection of a service, as its methods use it.

    Attributes:
        drain: lets what runs in this process come to its end; `None` where workers are elsewhere.
        check: raises an error if the connection must not accept new work.
    """

    submitter: Submitter
    session: Session
    schedules: ScheduleClient
    drain: Callable[[], Awaitable[None]] | None = None
    check: Callable[[], None] = lambda: None


@dataclass(slots=True)
class _Connection:
    """The connection of a service in one event loop.

    Attributes:
        gate: held while the connection opens or closes.
        parts: held while `events` or `caller` opens.
        users: how often the service is entered now.
        guests: how often it is entered here while it runs in another event loop.
    """

    gate: anyio.Lock = field(default_factory=anyio.Lock)
    parts: anyio.Lock = field(default_factory=anyio.Lock)
    stack: AsyncExitStack = field(default_factory=AsyncExitStack)
    link: Link | None = None
    events: EventBus | None = None
    caller: RPCClient | None = None
    users: int = 0
    guests: int = 0
    is_closing: bool = False


@dataclass(frozen=True, slots=True)
class _Subscription:
    pattern: str
    handler: Callable[..., Any]
    uses: dict[str, Use]
    group: str
    options: dict[str, Any]

    def ready(self) -> None:
        """Resolve the handler's annotations without opening its resources. Raises `ConfigError`."""
        from fogactors.messaging.event import Event

        function = Function(self.handler)
        function.subject = f"handler {function.name} of {self.pattern}"
        function.pop_injected(Use)
        function.data_decoder(Event).ready()


class _EveryDecorator(Protocol):
    @overload
    def __call__(self, fn: D, /) -> D: ...  # pyright: ignore[reportOverlappingOverload]
    @overload
    def __call__(  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTaskDef[P, R]: ...
    @overload
    def __call__(self, fn: Callable[P, R], /) -> SyncTaskDef[P, R]: ...


class _RpcDecorator(Protocol):
    @overload
    def __call__(  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> RemoteFunction[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, fn: Callable[P, R], /) -> RemoteFunction[P, R, R]: ...


@dataclass(frozen=True, slots=True)
class _Host:
    """A process that runs workers. `stack` closes what its tasks connect, `settings` name its broker and store."""

    stack: AsyncExitStack
    settings: Settings
    services: Sequence[Service]
    config: Path | None


_host: Final[RunVar[_Host | None]] = RunVar("fogactors host of services")
_remote_hosts: Final[list[_Host]] = []
"""The hosts whose broker is reachable from any event loop, including the one that `blocking` starts."""


@asynccontextmanager
async def connecting_by_themselves(
    settings: Settings, services: Sequence[Service], config: Path | None
) -> AsyncGenerator[None]:
    """Connect each service at its first use, and close all of them on leaving. For a worker, whose tasks may submit
    others.

    Args:
        settings: The settings of the process. Services that have no other broker use them too.
        services: The services that the process runs.
        config: The configuration file, if it is not the default one.
    """
    async with AsyncExitStack() as stack:
        _host.set(host := _Host(stack, settings, services, config))
        if not settings.bus.is_embedded:
            _remote_hosts.append(host)
            stack.callback(_remote_hosts.remove, host)
        try:
            yield
        finally:
            _host.set(None)


class Service:
    """The tasks, events and calls of one application. One object at the top of a module, for all who use it.

    `async with shop` connects; so does `FastAPI(lifespan=shop.lifespan)`. In a worker it connects at its first use, so
    that tasks can submit others. Programs without `await` use `shop.blocking`, tests `shop.testing()`.

    Its tasks have queues of their own, which no other application's workers read. The first worker or submitter that
    may makes them.

    Args:
        name: lower-case letters, digits, `-` and `_`, at most 50. Submitters and workers must use the same.
        url: of the broker, `amqp://user:password@host1,host2/%2Ffog`; by default what `actors.toml` and the variables
            `FOGACTORS_BUS__URL` and `FOGACTORS_URL` say. Without them the service uses its `fogactors up`, or runs in
            this process if it has never had one. `memory://` always selects this process.
        store: of Redis, `redis://user:password@host/0`, likewise; `FOGACTORS_STORE__URL`.

    Attributes:
        task: makes a function a task of this service, as `fogactors.task` does: `@shop.task(tier="heavy")`.

    Raises:
        ConfigError: the name is invalid.
    """

    def __init__(self, name: str, *, url: str | None = None, store: str | None = None) -> None:
        if not _NAME.fullmatch(name):
            raise ConfigError(f"{name!r:.80} cannot be a service: use lower-case letters, digits, - and _ (at most 50)")
        self.name = name
        self.url = url
        self.store = store
        self.registry = Registry()
        self.task = TaskDecorator(self.registry, self)
        self._subscriptions: list[_Subscription] = []
        self._functions: dict[str, RemoteFunction[..., Any, Any]] = {}
        self._resources: list[Resource[Any]] = []
        self._connections: RunVar[_Connection] = RunVar(f"fogactors service {name}")
        self._home: asyncio.AbstractEventLoop | None = None
        self._origin = _caller_directory()

    def __repr__(self) -> str:
        return f"<Service {self.name}>"

    # -- definitions

    @overload
    def resource(self, function: Callable[[], AsyncIterator[T]]) -> Resource[T]: ...
    @overload
    def resource(self, function: Callable[[], Iterator[T]]) -> Resource[T]: ...
    def resource(self, function: Callable[[], Any]) -> Resource[Any]:
        """Define a resource: a worker opens it once, before it takes work, and closes it when it has drained.

            @shop.resource
            async def db() -> AsyncIterator[Pool]:
                async with create_pool(DSN) as pool:
                    yield pool


            @shop.task
            async def charge(order: str, pool: Pool = use(db)) -> None: ...

        Raises:
            ConfigError: the function is no generator, or takes arguments.
        """
        resource = Resource[Any](function)
        self._resources.append(resource)
        return resource

    def every(
        self,
        cron: str = "",
        *,
        name: str | None = None,
        args: Mapping[str, Any] | None = None,
        **options: Unpack[TimingOptions],
    ) -> _EveryDecorator:
        """Run a task on a schedule: `@shop.every("30 2 * * *", tz="Europe/Berlin")` or `@shop.every(minutes=5)`.

        Each due time makes one task, however many workers there are. A plain function becomes a task; for retries and
        other options put `@shop.task(...)` below this decorator.

        Args:
            cron: five fields, as in crontab(5).
            name: by default the function's. At most 100 letters, digits and `_ . : @ -`.
            args: the arguments of each run, by name.
            seconds, minutes, hours, days: an interval, instead of a cron line.
            tz: the time zone of the cron line; by default UTC.
            overlap: for a due time while the last run is unfinished: `skip` it (the default), `queue` one run,
                `allow` both, or `replace` the old run.
            missed: for due times that no worker saw within a minute: run the latest `once` (the default), run `all`,
                or `skip` them.
            missed_within_s: how late the run of `once` may be, in seconds; by default a day.
            missed_max: how many runs `all` makes up for; by default the latest 100.

        Raises:
            ScheduleError: an option is invalid, the cron line never fires, or another schedule has the name.
        """
        if callable(cron):
            raise ScheduleError('every needs a time, as in every("30 2 * * *") or every(minutes=5)')

        def define(fn: Any) -> Any:
            task = cast("TaskDef[..., Any]", fn if isinstance(fn, TaskDef) else self.task(fn))
            self.schedules.declare(name or task.__name__, task, args or {}, cron, options)
            return task

        return define

    @cached_property
    def schedules(self) -> Schedules:
        """Return its schedules, to add, list, run, pause and remove them at run time."""
        from fogactors.service.schedules import Schedules

        return Schedules(self, self._send)

    def on(
        self,
        pattern: str,
        *,
        group: str | None = None,
        retry: RetryPolicy | int = 3,
        concurrency: int = 1,
        time_limit: float = 60.0,
    ) -> Callable[[F], F]:
        """Make a function the handler of events: `@shop.on("order.*.paid")`.

        Workers of the service share the events, and each event reaches one of them; what happens while none runs waits.

        Args:
            pattern: an event type, in which `*` stands for one word and `#` for any number.
            group: whose events these are; by default the service's. Two handlers of one pattern need two groups.
            retry: a policy, or how many runs may follow the first; the waits are 1, 4, 16 ... seconds.
            concurrency: events that one worker handles at the same time; with 1 they come in order, except for retries.
            time_limit: seconds of one run.

        Raises:
            ConfigError: the pattern is none, or the group has a handler of it.
        """
        from fogactors.messaging.event import check_group, check_pattern
        from fogactors.messaging.events import EVENT_RETRY
        from fogactors.tasks.retry import RetryPolicy

        check_pattern(pattern)
        check_group(group := group or self.name)
        if any((each.pattern, each.group) == (pattern, group) for each in self._subscriptions):
            raise ConfigError(f"{group} has a handler of {pattern} already; give this one a group: group='...'")
        policy = retry if isinstance(retry, RetryPolicy) else replace(EVENT_RETRY, attempts=1 + retry)
        options = {"retry": policy, "concurrency": concurrency, "timeout": time_limit}

        def define(handler: F) -> F:
            uses = Function(handler).pop_injected(Use)
            self._subscriptions.append(_Subscription(pattern, handler, uses, group, options))
            return handler

        return define

    @overload
    def rpc(  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> RemoteFunction[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def rpc(self, fn: Callable[P, R], /) -> RemoteFunction[P, R, R]: ...
    @overload
    def rpc(self, /, *, name: str | None = None, concurrency: int = 100) -> _RpcDecorator: ...
    def rpc(self, fn: Callable[..., Any] | None = None, /, *, name: str | None = None, concurrency: int = 100) -> Any:
        """Make a function callable from other processes: `cost = await estimate.call(125.5)`.

        Args:
            name: by default the function's. Callers in other languages name `<service>.<name>`.
            concurrency: calls that one worker carries out at the same time.

        Raises:
            ConfigError: the function cannot be called by name, or another one has its name.
        """
        from fogactors.service.rpc import RemoteFunction

        def define(fn: Callable[..., Any]) -> RemoteFunction[..., Any, Any]:
            function = RemoteFunction[..., Any, Any](fn, self.name, name, self._call, concurrency)
            if function.name in self._functions:
                raise ConfigError(f"there is a call {function.name} already; give this one a name with name='...'")
            self._functions[function.name] = function
            return function

        return define if fn is None else define(fn)

    @property
    def has_messaging(self) -> bool:
        """Return whether it handles events or calls."""
        return bool(self._subscriptions or self._functions)

    @property
    def handlers(self) -> tuple[_Subscription | RemoteFunction[..., Any, Any], ...]:
        """The service's event handlers and calls, for `fogactors check`."""
        return (*self._subscriptions, *self._functions.values())

    # -- the connection

    async def __aenter__(self) -> Self:
        """Connect.

        Raises:
            BusUnavailable: there is no broker within `[bus] boot_wait_s`.
            AccessRefused: the broker does not know the user or the password.
            TopologyMismatch: the queues are missing, and this user may not make them.
            ConfigError: the settings are wrong.
        """
        here = self._here
        if self._is_elsewhere:
            here.guests += 1
            return self
        is_in_task = correlation_id() is not None
        if here.is_closing and is_in_task:  # the end of the connection waits for this task
            here.users += 1
            return self
        async with here.gate:
            if here.link is None:
                await self._open(here, self._connect())
            here.users += 1
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the connection when the last user leaves. Tasks that run in this process come to their end."""
        here = self._here
        if here.guests:
            here.guests -= 1
            return
        here.users -= 1
        if here.users or here.is_closing:
            return
        with anyio.CancelScope(shield=True):  # bounded: all that is in the stack has a budget for its end
            async with here.gate:
                if here.users:  # entered meanwhile
                    return
                here.is_closing = True
                try:
                    if here.link is not None and here.link.drain is not None:
                        await here.link.drain()  # first: running tasks use the connection
                    here.link = here.events = here.caller = None
                    await here.stack.aclose()
                finally:
                    here.is_closing = False

    @asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:
        """Be connected for as long as an ASGI application runs: `FastAPI(lifespan=shop.lifespan)`."""
        async with self:
            yield

    @cached_property
    def blocking(self) -> BlockingService:
        """Return the same for programs without `await`: Flask, scripts, notebooks."""
        from fogactors.service.blocking import BlockingService

        return BlockingService(self)

    @asynccontextmanager
    async def testing(self, **options: Any) -> AsyncGenerator[Fog]:
        """Run the service inside a test: its tasks, events and calls, on a broker in memory, with skipped delays.

        `async with shop.testing() as fog` also connects the service, whatever its settings say. Options are those of
        `fogactors.testing.fog`, which says what `fog` can do.
        """
        from fogactors.messaging.session import Session
        from fogactors.testing.kit import TIERS, fog

        here = self._here
        if here.link is not None:
            raise ConfigError(f"service {self.name} is connected already; test it outside of that `async with`")

        @asynccontextmanager
        async def connect() -> AsyncGenerator[Link]:
            async with (
                Session.open(system.url, self.name) as session,
                self.serving(session, unknown_for_s=options.get("unknown_for_s", 0.0)),
            ):
                with self.at_home():
                    yield Link(system.submitter, session, system.scheduler.client, system.stop)

        schedules = self.schedules.declared()
        options = {"registry": self.registry, "serve": tuple(tier.name for tier in TIERS), **options}
        async with opened(self._resources), fog(service=self.name, schedules=schedules, **options) as system:
            await self._open(here, connect())
            async with self:
                yield system

    @property
    def _here(self) -> _Connection:
        """The connection of the event loop that runs."""
        here = self._connections.get(None)
        if here is None:
            here = _Connection()
            self._connections.set(here)
        return here

    @staticmethod
    async def _open(here: _Connection, link: AbstractAsyncContextManager[Link]) -> None:
        async with AsyncExitStack() as stack:
            with traced(None):  # what the connection starts outlives the request that first uses it
                here.link = await stack.enter_async_context(link)
            here.stack = stack.pop_all()

    @property
    def home(self) -> asyncio.AbstractEventLoop | None:
        """Return the event loop in which the service runs, with its workers; `None` where they are elsewhere."""
        return None if self._home is None or self._home.is_closed() else self._home

    @contextmanager
    def at_home(self) -> Generator[None]:
        """Let `blocking` use this event loop, and not start a second system beside it."""
        before, self._home = self._home, asyncio.get_running_loop()
        try:
            yield
        finally:
            self._home = before

    @property
    def _is_elsewhere(self) -> bool:
        return self.home not in (None, asyncio.get_running_loop())

    async def _run(self, function: Callable[[Link], Awaitable[T]]) -> T:
        """Call `function` with the connection, in the event loop in which the service runs."""

        async def call() -> T:
            return await function(await self._connected())

        if self.home is not None and self._is_elsewhere:
            return await LoopCall(self.home, call).wait(start_timeout=BLOCKED_S)
        return await call()

    async def _connected(self) -> Link:
        here = self._here
        if here.link is None and (host := _host.get(None)) is not None:
            await host.stack.enter_async_context(self)
        if here.link is None:
            raise ConfigError(f"service {self.name} is not connected; use it inside of `async with`, or its `blocking`")
        return here.link

    async def _send(self, function: Callable[[Link], Awaitable[T]]) -> T:
        """Call `function` as `_run` does, for an operation that creates work."""

        def checked(link: Link) -> Awaitable[T]:
            link.check()
            return function(link)

        return await self._run(checked)

    async def settings(self) -> Settings:
        """Return the settings that the service connects with. Raises the same errors as `discover`."""
        from fogactors.config.settings import load, with_urls

        host = _host.get(None) or next(iter(_remote_hosts), None)
        if host is not None and self in host.services:
            return host.settings
        env = with_urls(os.environ, bus=self.url, store=self.store)
        settings = await self.discover(load(host and host.config, env, default_ok=True))
        return host.settings if host is not None and settings.is_unconfigured else settings

    async def discover(self, settings: Settings) -> Settings:
        """Return `settings` with the URL of the service's `fogactors up`, if it has one and no broker is configured.

        Raises:
            BusUnavailable: The instance did not start within `[bus] boot_wait_s`.
            ConfigError: The instance belongs to another user.
        """
        from fogactors.runtime.discovery import attach, find, remember, with_instance

        if not settings.is_unconfigured:
            remember(self.name, settings.bus.url)
        elif link := find(self.name, self._origin):
            instance = await attach(link, self.name, settings.bus.boot_wait_s, self._origin)
            host = _host.get(None)
            if host is not None and host.settings.bus.is_embedded and instance.pid == os.getpid():
                return host.settings
            return with_instance(settings, instance.url)
        return settings

    @asynccontextmanager
    async def _connect(self) -> AsyncGenerator[Link]:
        from fogactors.bus.embedded.registry import embedded_broker
        from fogactors.core import Events
        from fogactors.messaging.session import Session
        from fogactors.roles import WORK
        from fogactors.runtime.connect import tiers_of
        from fogactors.runtime.program import Program
        from fogactors.service.in_process import Fallback, report_unfinished
        from fogactors.store.connect import close_store, make_store
        from fogactors.tasks.client.submitter import Submitter
        from fogactors.tasks.event_log import Log
        from fogactors.tasks.schedules.manage import ScheduleClient

        if is_worker_process():  # it has none of the variables `FOGACTORS_*`, because passwords are among them
            raise ConfigError(
                f"a task in a worker process cannot submit tasks of service {self.name}; define it without process=True"
            )
        settings, host = await self.settings(), _host.get(None)
        is_hosted = host is not None and settings is host.settings
        is_alone = settings.bus.is_embedded and not is_hosted
        bus, routes, who = settings.bus, self.routes(settings), f"{settings.node.name}-{self.name}"
        program: Program | None = None
        async with AsyncExitStack() as stack:
            if is_alone:  # nobody else could run them
                events = Events()
                Log().attach(events)
                await stack.enter_async_context(opened(self._resources))
                program = await stack.enter_async_context(
                    Program.start(settings, WORK, registry=self.registry, service=routes, events=events)
                )
            store = make_store(settings.store.url, who)
            stack.push_async_callback(close_store, store)
            session = await stack.enter_async_context(
                Session.open(bus.url, who, timeout=bus.boot_wait_s, max_body=bus.max_body_bytes)
            )
            if is_up := settings.store.url.startswith("amqp"):  # only the broker of `fogactors up` has a store
                with suppress(StoreUnavailable):
                    await store.check_writable()
            serving = await stack.enter_async_context(AsyncExitStack())
            if is_alone:
                await serving.enter_async_context(self.serving(session))
            if self.registry.names():
                await session.ensure_queues(routes)
            if is_up and not is_hosted and self.registry.names():
                await _warn_without_worker(session, routes)
            submitter = Submitter(
                session.bus,
                store,
                tiers_of(settings),
                publish_timeout_s=bus.publish_timeout_s,
                max_time_limit_s=bus.max_time_limit_s,
                idempotency_ttl_s=settings.store.idempotency_ttl_s,
                result_ttl_s=settings.store.result_ttl_s,
                routes=routes,
                history=settings.history.retention_s > 0 and not is_alone,
                max_body=bus.max_body_bytes,
            )
            await stack.enter_async_context(submitter)
            if program is None:
                yield Link(submitter, session, ScheduleClient(store))
                return
            if self.registry.names():
                await self.start_scheduler(program)

            async def drain() -> None:
                await program.drain()
                await serving.aclose()
                groups = [(each.group, each.pattern) for each in self._subscriptions]
                await report_unfinished(embedded_broker(bus.url), store, routes, groups)

            _log.warning("service %s runs in memory and is not durable; use `fogactors up` to keep its work", self.name)
            check = Fallback(self.name, self._origin).check if settings.is_unconfigured else lambda: None
            with self.at_home():
                yield Link(submitter, session, ScheduleClient(store), drain, check)

    # -- for workers

    def routes(self, settings: Settings) -> TaskRoutes:
        """Return its queues, one for each tier and priority."""
        from fogactors.tasks.routes import TaskRoutes

        return TaskRoutes(tuple(tier.name for tier in settings.tiers), self.name)

    async def start_scheduler(self, program: Program) -> None:
        """Let a worker submit the runs of the service's schedules. Raises `ScheduleError` for an invalid one."""
        await program.schedule(self.routes(program.settings), self.schedules.declared(program.settings.schedules))

    def resources(self, stop: anyio.Event) -> AbstractAsyncContextManager[None]:
        """Hold the resources open, for a worker: it waits until they can be opened, or `stop` is set."""
        return opened(self._resources, retry_open=True, stop=stop)

    @asynccontextmanager
    async def serving(
        self, session: Session, store: str | None = None, *, unknown_for_s: float = 0.0
    ) -> AsyncGenerator[None]:
        """Handle the events and calls of the service over a session. On leaving, what runs comes to its end.

        Args:
            store: the URL of Redis, by which workers know which events the others have handled.
            unknown_for_s: seconds that an event whose data does not match its handler waits for another worker.
        """
        from fogactors.messaging.events import EventBus
        from fogactors.messaging.rpc_server import RPCServer

        async with AsyncExitStack() as stack:
            if self._subscriptions:  # otherwise its user may have no right to events
                bus = await stack.enter_async_context(
                    EventBus(session, source=self.name, store=store, unknown_for_s=unknown_for_s)
                )
                for each in self._subscriptions:
                    handler = _filled(each.handler, each.uses)
                    await bus.subscribe(each.pattern, handler, group=each.group, **each.options)
            for function in self._functions.values():
                server = RPCServer(session, function.name, concurrency=function.concurrency)
                server.register_handler(_filled(function.fn, function.uses), by_name=True)
                await (await stack.enter_async_context(server)).start()
            yield

    # -- tasks

    @overload
    async def submit(self, task: Flow[R], /) -> FlowHandle[R]: ...
    @overload
    async def submit(self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]: ...
    @step_decoder(lambda self, stored, call: call.args[0].restore_handle(from_json(stored, str), self))
    async def submit(self, task: TaskDef[P, R] | Flow[R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Publish a call of a task; returns when the broker has it. `charge.submit(...)` does the same.

        For a flow see `Flow.submit`.

        Raises:
            TaskArgumentError: the arguments do not fit.
            BusUnavailable: there is no broker; it may have arrived all the same. With an `idempotency_key` it can be
                submitted again without harm.
            QueueFull, MessageTooLarge: the broker does not take it.
            ConfigError: the service is not connected.
        """
        if not isinstance(task, TaskDef) and _is_flow(task):
            submission = await self.submission(task, *args, **kwargs)
            await self._run(lambda _: submission.run())
            return submission.handle(self)
        definition = cast("TaskDef[..., R]", task)  # the submitter refuses anything else
        self._check(definition)
        handle = await self._send(lambda link: link.submitter.submit(definition, *args, **kwargs))
        return handle.of(self)

    @step_decoder(lambda self, stored, _: [self.handle(each) for each in from_json(stored, list[str])])
    async def submit_many(self, calls: Iterable[TaskCall[R]]) -> list[Handle[R]]:
        """Publish many calls: `await shop.submit_many(charge.call(order) for order in orders)`.

        Returns their handles in the same order, when the broker has all of them.

        Raises:
            PartiallySubmitted: not all were submitted; its `handles` are those that were.
            ConfigError: the service is not connected.
        """
        checked = (call for call in calls if self._check(call.task))
        return [handle.of(self) for handle in await self._send(lambda link: link.submitter.submit_many(checked))]

    def _check(self, task: TaskDef[..., Any]) -> bool:
        """Refuse a task of another service, whose workers would never see it."""
        owner = getattr(task, "service", None)
        if isinstance(owner, Service) and owner is not self:
            raise TaskDefinitionError(f"task {task.name} belongs to service {owner.name}; submit it there")
        return True

    def handle(self, task_id: str) -> Handle[Any]:
        """Return the handle of a task that was submitted elsewhere or earlier."""
        return Handle(task_id, None, self)

    async def wait(self, task_id: str, timeout: float) -> TaskResult:
        """Wait for the end of a task; see `Handle.outcome`."""
        return await self._run(lambda link: link.submitter.wait(task_id, timeout))

    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation:
        """End a task as `cancelled`, wherever it is; see `Handle.cancel`."""
        return await self._run(lambda link: link.submitter.cancel(task_id, name=name))

    async def where(self, task_id: str) -> TaskStatus:
        """Return where a task is; see `Handle.status`."""
        return await self._run(lambda link: link.submitter.where(task_id))

    # -- flows

    def flow(self, flow_id: str) -> FlowHandle[Any]:
        """Return the handle of a flow that was submitted elsewhere or earlier."""
        from fogactors.tasks.flows.handle import FlowHandle

        return FlowHandle(flow_id, self)

    async def submission(self, flow: Flow[R], /, *args: object, **kwargs: object) -> Submission[R]:
        """Return the submission of a flow, for `submit` and `blocking.submit`. Raises `TaskDefinitionError`."""
        if args or kwargs:
            raise TaskDefinitionError(f"{flow.name} takes no arguments; give them to its first step with .call(...)")
        self._check(flow.first)

        async def make(link: Link) -> Submission[R]:
            return link.submitter.submission(flow)

        return await self._send(make)

    async def read_flows(self, question: Callable[[FlowStore], Awaitable[T]]) -> T:
        """Ask the store about a flow, for its `FlowHandle`."""
        return await self._run(lambda link: question(link.submitter.flows))

    # -- events and calls

    @step_decoder(lambda self, stored, _: _decode_event(stored))
    async def publish(self, event_type: str, data: Any = None) -> Event[Any]:
        """Publish an event to all that subscribe to its type, in whatever service; returns when the broker has it.

        Args:
            event_type: `service.entity.action`.
            data: whatever has a JSON form; `{}` without.

        Raises:
            ConfigError: this is no event type, or the service is not connected.
            WireError: the data has no JSON form.
            BusUnavailable, QueueFull, MessageTooLarge: the broker does not take it.
        """
        from fogactors.messaging.events import EventBus

        async def publish(link: Link) -> Event[Any]:
            here = self._here
            async with here.parts:
                if here.events is None:
                    await _wait_open(link.session)
                    here.events = await here.stack.enter_async_context(EventBus(link.session, source=self.name))
            return await here.events.publish(event_type, data)

        return await self._send(publish)

    async def _call(self, service: str, request: Any, *, timeout: float, returns: Any) -> Any:
        from fogactors.messaging.rpc_client import RPCClient

        async def call(link: Link) -> Any:
            here = self._here
            async with here.parts:
                if here.caller is None:
                    await _wait_open(link.session)
                    here.caller = await here.stack.enter_async_context(RPCClient(link.session))
            return await here.caller.call(service, request, timeout=timeout, returns=returns)

        # The function that is called may need the place of the task that calls it.
        return await waiting(lambda: self._run(call))


async def _wait_open(session: Session) -> None:
    """Wait until a lost connection is back, as a publish does."""
    with anyio.move_on_after(CONNECT_S):
        await session.bus.wait_open()


async def _warn_without_worker(session: Session, routes: TaskRoutes) -> None:
    with suppress(BusError):
        for queue in routes.queues:
            if (await session.bus.inspect(queue)).consumers:
                return
        _log.warning("service %s has no worker; its tasks stay queued until `fogactors worker` starts", routes.name)


def _caller_directory() -> Path:
    """Return the directory of the nearest calling module other than this one."""
    frame = currentframe()
    while frame is not None and frame.f_globals is globals():
        frame = frame.f_back
    return Path(frame.f_globals.get("__file__") or "" if frame else "").parent


def _decode_event(stored: bytes) -> Event[Any]:
    from fogactors.messaging.event import Event

    return from_json(stored, Event)


def _is_flow(given: object) -> bool:
    from fogactors.tasks.flows.define import Flow

    return isinstance(given, Flow)


def _filled(fn: Callable[..., Any], uses: dict[str, Use]) -> Callable[..., Any]:
    return partial(fn, **with_resources(uses)) if uses else fn


def find_service(place: str) -> Service:
    """Import a service: `shop.jobs:shop`.

    Raises:
        ConfigError: there is no such module or name, it is no service, or it has nothing to do.
    """
    module, _, name = place.partition(":")
    if not module or not name.isidentifier():
        raise ConfigError(f"{place!r}: name a service as MODULE:NAME, such as shop.jobs:shop")
    if "" not in sys.path:  # the installed command does not look in the current folder
        sys.path.insert(0, "")
    try:
        found = getattr(import_module(module), name, None)
    except (Exception, SystemExit) as error:  # a script without `if __name__ == "__main__"` may exit
        frame = extract_tb(error.__traceback__)[-1]
        where = "" if frame.filename.startswith("<") else f" ({frame.filename}, line {frame.lineno})"
        raise ConfigError(f"cannot import {module!r}: {type(error).__name__}: {error}{where}") from error
    if not isinstance(found, Service):
        there = [each for each, value in vars(sys.modules[module]).items() if isinstance(value, Service)]
        hint = f"; there is {module}:{there[0]}" if there else ""
        raise ConfigError(f"{place} is no Service{hint}")
    if not found.registry.names() and not found.has_messaging:
        raise ConfigError(f"{place} has no tasks; define one with @{name}.task, in a module that {module} imports")
    return found
