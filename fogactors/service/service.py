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

`connection` decides when a service connects, `link` opens its clients, and `worker` runs its handlers. Every task
module imports this module, so the slow imports are deferred until a service connects.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import cached_property
from inspect import currentframe
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, Self, TypeVar, Unpack, cast, overload

from msgspec.structs import replace

from fogactors.calls import Function, from_json
from fogactors.errors import ConfigError, ScheduleError, TaskDefinitionError
from fogactors.service.connection import ServiceConnection
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.context import step_decoder
from fogactors.tasks.resources import Resource, Use, opened
from fogactors.tasks.slot import waiting
from fogactors.tasks.task import AsyncTaskDef, Registry, SyncTaskDef, TaskCall, TaskDecorator, TaskDef

if TYPE_CHECKING:
    from fogactors.config.settings import Settings
    from fogactors.messages import TaskResult
    from fogactors.messaging.event import Event
    from fogactors.service.blocking import BlockingService
    from fogactors.service.link import Link
    from fogactors.service.rpc import RemoteFunction
    from fogactors.service.schedules import Schedules
    from fogactors.store.flows import FlowStore
    from fogactors.tasks.client.tracker import Cancellation, TaskStatus
    from fogactors.tasks.flows.define import Flow
    from fogactors.tasks.flows.handle import FlowHandle
    from fogactors.tasks.flows.submit import Submission
    from fogactors.tasks.retry import RetryPolicy
    from fogactors.tasks.schedules.timing import TimingOptions
    from fogactors.testing import Fog


P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
D = TypeVar("D", bound=TaskDef[..., Any])
F = TypeVar("F", bound=Callable[..., Any])

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")


@dataclass(frozen=True, slots=True)
class ServiceSubscription:
    """A function registered with `Service.on`."""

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
            raise ConfigError(
                f"{name!r:.80} cannot be a service: use lower-case letters, digits, - and _ (at most 50)",
                code="invalid_name",
            )
        self.name = name
        self.url = url
        self.store = store
        self.registry = Registry()
        self.task = TaskDecorator(self.registry, self)
        self.event_handlers: list[ServiceSubscription] = []
        self.functions: dict[str, RemoteFunction[..., Any, Any]] = {}
        self.resources: list[Resource[Any]] = []
        self.connection = ServiceConnection(name, self._open_link)
        self.origin = _caller_directory()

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
        self.resources.append(resource)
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
        if any((each.pattern, each.group) == (pattern, group) for each in self.event_handlers):
            raise ConfigError(
                f"{group} has a handler of {pattern} already; give this one a group: group='...'", code="duplicate"
            )
        policy = retry if isinstance(retry, RetryPolicy) else replace(EVENT_RETRY, attempts=1 + retry)
        options = {"retry": policy, "concurrency": concurrency, "timeout": time_limit}

        def define(handler: F) -> F:
            uses = Function(handler).pop_injected(Use)
            self.event_handlers.append(ServiceSubscription(pattern, handler, uses, group, options))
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
            if function.name in self.functions:
                raise ConfigError(
                    f"there is a call {function.name} already; give this one a name with name='...'", code="duplicate"
                )
            self.functions[function.name] = function
            return function

        return define if fn is None else define(fn)

    @property
    def has_messaging(self) -> bool:
        """Return whether it handles events or calls."""
        return bool(self.event_handlers or self.functions)

    # -- the connection

    async def __aenter__(self) -> Self:
        """Connect.

        Raises:
            BusUnavailable: there is no broker within `[bus] boot_wait_s`.
            AccessRefused: the broker does not know the user or the password.
            TopologyMismatch: the queues are missing, and this user may not make them.
            ConfigError: the settings are wrong.
        """
        await self.connection.acquire()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        """Close the connection when the last user exits, after draining the tasks that run in this process."""
        await self.connection.release()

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
        from fogactors.service.link import open_test_link
        from fogactors.testing.kit import TIERS, fog

        if self.connection.is_open:
            raise ConfigError(f"service {self.name} is connected already; test it outside of that `async with`")
        schedules = self.schedules.declared()
        options = {"registry": self.registry, "serve": tuple(tier.name for tier in TIERS), **options}
        async with opened(self.resources), fog(service=self.name, schedules=schedules, **options) as system:
            await self.connection.acquire(open_test_link(self, system, options.get("unknown_for_s", 0.0)))
            try:
                yield system
            finally:
                await self.connection.release()

    async def settings(self) -> Settings:
        """Return the settings that the service connects with.

        Raises:
            BusUnavailable: Its `fogactors up` did not start within `[bus] boot_wait_s`.
            ConfigError: The settings are invalid.
        """
        from fogactors.service.link import settings_of

        return await settings_of(self)

    def _open_link(self) -> AbstractAsyncContextManager[Link]:
        from fogactors.service.link import open_link

        return open_link(self)

    def _send(self, function: Callable[[Link], Awaitable[T]]) -> Awaitable[T]:
        return self.connection.run(function, creates_work=True)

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
            await self.connection.run(lambda _: submission.run())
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
        return await self.connection.run(lambda link: link.submitter.wait(task_id, timeout))

    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation:
        """End a task as `cancelled`, wherever it is; see `Handle.cancel`."""
        return await self.connection.run(lambda link: link.submitter.cancel(task_id, name=name))

    async def where(self, task_id: str) -> TaskStatus:
        """Return where a task is; see `Handle.status`."""
        return await self.connection.run(lambda link: link.submitter.where(task_id))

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

        async def build(link: Link) -> Submission[R]:
            return link.submitter.submission(flow)

        return await self._send(build)

    async def read_flows(self, question: Callable[[FlowStore], Awaitable[T]]) -> T:
        """Ask the store about a flow, for its `FlowHandle`."""
        return await self.connection.run(lambda link: question(link.submitter.flows))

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
        return await self._send(lambda link: link.publish(self.name, event_type, data))

    async def _call(self, service: str, request: Any, *, timeout: float, returns: Any) -> Any:
        # The called function may need the slot of the calling task.
        return await waiting(lambda: self.connection.run(lambda link: link.call(service, request, timeout, returns)))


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
