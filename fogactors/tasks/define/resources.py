"""Resources that a worker opens once and shares among its tasks, such as a database connection pool.

Child processes import this module along with the tasks, so anything that needs an event loop is imported lazily.
"""

import inspect
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, Final, cast, overload
from weakref import WeakKeyDictionary
lazy import asyncio
lazy from asyncio import AbstractEventLoop

lazy import anyio
lazy import anyio.from_thread
lazy from anyio.abc import TaskStatus
lazy from anyio.from_thread import start_blocking_portal

from fogactors.errors import ConfigError, StartFailed, StoppedAtBoot, UsageError
from fogactors.tasks.define.devices import Device, current_devices
from fogactors.util.threads import run_abandonable
from fogactors.wire.exceptions import error_info
from fogactors.wire.messages import ErrorInfo
from fogactors.wire.signatures import read_signature
lazy from fogactors.core.loops import doubling, retrying
lazy from fogactors.core.owner import OwnedTaskGroup
lazy from fogactors.core.scopes import move_on_when

MIN_RETRY_S: Final = 1.0
MAX_RETRY_S: Final = 30.0
"""The minimum and maximum delay between attempts to open a resource, in seconds."""
OPEN_WAIT_S: Final = 30.0
"""The time in seconds after which a worker starts without a resource that is still opening."""
SLOW: Final = "slow"
"""The code of a resource's `error` while it is still opening."""
CLOSE_S: Final = 10.0
"""The timeout in seconds for closing a resource."""


_log: Final = logging.getLogger("fogactors.resources")


class Resource[T]:
    """A resource that is shared by a service's tasks.

    The `@service.resource` decorator creates a resource from a generator function that yields one value.

    Attributes:
        name: The name of the generator function.
        per_process: Whether every worker process may open a separate copy.
        per_device: Whether the function takes a `Device`. A worker then opens a copy for each of its devices.
        error: The reason why a worker has not opened the resource yet or cannot reopen it, if any.

    Raises:
        ConfigError: The function is not a generator function, or it takes arguments other than a `Device`.
    """

    @overload
    def __init__(self, function: Callable[..., AsyncIterator[T]], *, per_process: bool = False) -> None: ...
    @overload
    def __init__(self, function: Callable[..., Iterator[T]], *, per_process: bool = False) -> None: ...
    def __init__(self, function: Callable[..., Any], *, per_process: bool = False) -> None:
        self.name = getattr(function, "__name__", repr(function))
        self.per_process = per_process
        self.error: ErrorInfo | None = None
        self._is_async = inspect.isasyncgenfunction(function)
        if not self._is_async and not inspect.isgeneratorfunction(function):
            raise ConfigError(
                f"resource {self.name}: the function must be a generator that yields the resource, then closes it"
            )
        annotations = [parameter.annotation for parameter in read_signature(function).parameters.values()]
        self.per_device = annotations in ([Device], ["Device"], ["fogactors.Device"])
        if annotations and not self.per_device:
            raise ConfigError(f"resource {self.name}: the function must take no arguments, or one `Device`")
        self._copies: dict[Device, Resource[T]] = {}
        self._function = function
        # Keep one value per event loop, because most network clients are bound to a single loop.
        self._values: WeakKeyDictionary[AbstractEventLoop, T] = WeakKeyDictionary()
        self._reopened: dict[AbstractEventLoop, anyio.Event] = {}
        """The events that signal that a failed resource has been reopened, keyed by event loop."""
        self._first_open: dict[AbstractEventLoop, anyio.Event] = {}
        """The events that signal that a resource has been opened for the first time, keyed by event loop."""
        self._demanded: dict[AbstractEventLoop, anyio.Event] = {}
        """The events that signal the first use of a resource that is opened on demand, keyed by event loop."""

    def __repr__(self) -> str:
        return f"<resource {self.name}>"

    @property
    def value(self) -> T:
        """The resource's value for the running event loop.

        Raises:
            UsageError: No worker has opened the resource.
            StartFailed: The resource has failed, or is not open yet. An executor requeues the task.
        """
        loop = asyncio.get_running_loop()
        resource = self if loop in self._values else self.for_task()
        return resource._value_in(loop)

    def on(self, device: Device) -> Resource[T]:
        """Return the copy of a per-device resource for one device.

        :meta private:
        """
        if device not in self._copies:
            self._copies[device] = Resource[T](partial(self._function, device), per_process=self.per_process)
            self._copies[device].name = f"{self.name} on {device.kind} {device.name}"
        return self._copies[device]

    def for_task(self) -> Resource[T]:
        """Return the copy for the running task's first device, or this resource if it is not opened per device.

        :meta private:
        """
        if not self.per_device:
            return self
        devices = current_devices()
        if not devices:
            raise UsageError(f"resource {self.name} takes a Device, so only a task with needs= can use it")
        return self.on(devices[0])

    def _value_in(self, loop: AbstractEventLoop) -> T:
        if loop not in self._reopened:
            with suppress(KeyError):
                return self._values[loop]
        if loop in self._reopened:  # Check again, because the loop may run in another thread.
            raise StartFailed(f"resource {self.name} has failed and is being reopened; see the worker's log")
        if loop in self._demanded:
            self._demanded[loop].set()
        if loop in self._first_open or loop in self._demanded:
            raise StartFailed(f"resource {self.name} is not open yet; see the worker's log")
        raise UsageError(f"resource {self.name} is not open; it is only available in a worker")

    async def open(self, stack: AsyncExitStack) -> None:
        """Open the resource and register its cleanup on `stack`. Exceptions from the generator propagate."""
        loop = asyncio.get_running_loop()
        if self._is_async:
            manager = asynccontextmanager(self._function)()
        else:
            manager = _in_threads(self._function)
        self._values[loop] = await manager.__aenter__()

        async def close() -> None:
            del self._values[loop]
            try:
                await manager.__aexit__(None, None, None)
            except Exception:  # Only log the error, so that the remaining resources are still closed.
                if loop in self._reopened:
                    _log.exception("resource %s failed", self.name)
                else:
                    _log.exception("cannot close resource %s", self.name)

        stack.push_async_callback(close)

    @contextmanager
    def replaced_by(self, value: T) -> Generator[None]:
        """Provide `value` in the running event loop, without opening the resource.

        :meta private:
        """
        loop = asyncio.get_running_loop()
        self._values[loop] = value
        try:
            yield
        finally:
            del self._values[loop]

    @property
    def is_starting(self) -> bool:
        """Return whether a worker is still trying to open a resource that it needs at startup."""
        return any(loop not in self._demanded for loop in self._first_open)

    async def wait_until_started(self) -> None:
        """If a worker has started without the resource, wait until it is open."""
        first_open = self._first_open.get(asyncio.get_running_loop())
        if first_open is not None and self.is_starting:
            await first_open.wait()

    async def wait_until_reopened(self) -> None:
        """If the resource has failed, wait until it is open again."""
        reopened = self._reopened.get(asyncio.get_running_loop())
        if reopened is not None:
            await reopened.wait()

    @asynccontextmanager
    async def kept_open(self, *, retry_open: bool, on_demand: bool = False) -> AsyncGenerator[None]:
        """Keep the resource open until the block exits, and reopen it whenever it fails. See `opened`."""
        loop = asyncio.get_running_loop()
        tried = anyio.Event()
        close = anyio.Event()
        closed = anyio.Event()
        demanded = anyio.Event()

        async def hold(*, task_status: TaskStatus[None]) -> None:
            # This runs in a dedicated asyncio task, because a resource may hold a cancel scope, which must be entered
            # and exited by the same task.
            try:
                async with AsyncExitStack() as stack:
                    if on_demand:
                        self._demanded[loop] = demanded
                        task_status.started()
                        tried.set()
                        await demanded.wait()
                        await self._open_first(stack, tried.set)
                    elif retry_open:
                        task_status.started()
                        await self._open_first(stack, tried.set)
                    else:
                        await self.open(stack)
                        task_status.started()
                    tried.set()
                    await self._reopen_until(close, stack)
            finally:
                self._demanded.pop(loop, None)
                closed.set()

        async with OwnedTaskGroup(f"resource {self.name}") as tasks:
            await tasks.start(hold)
            try:
                with anyio.move_on_after(OPEN_WAIT_S):
                    await tried.wait()
                if not tried.is_set():
                    self.error = ErrorInfo(
                        type="TimeoutError", message=f"still opening after {OPEN_WAIT_S:g} s", code=SLOW
                    )
                    _log.warning("resource %s is still opening; tasks that use it cannot start yet", self.name)
                yield
            finally:
                close.set()
                if loop in self._values and loop not in self._reopened:
                    with anyio.move_on_after(CLOSE_S, shield=True):
                        await closed.wait()

    async def _open_first(self, stack: AsyncExitStack, on_failure: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()
        self._first_open[loop] = anyio.Event()
        try:
            await _open_with_retry(self, stack, on_failure)
        finally:
            self._first_open.pop(loop).set()

    async def _reopen_until(self, close: anyio.Event, stack: AsyncExitStack) -> None:
        loop = asyncio.get_running_loop()
        wait_s = 0.0
        while True:
            opened_at = loop.time()
            # Suppress the cancellation that this asyncio task receives when a task group inside the generator fails. An
            # external cancellation is not lost, because the sleep below raises it again.
            with suppress(asyncio.CancelledError):
                await close.wait()
                return

            reopened = anyio.Event()
            self._reopened[loop] = reopened
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(CLOSE_S):
                        await stack.aclose()
                is_repeated = loop.time() - opened_at < MAX_RETRY_S
                if is_repeated:
                    wait_s = min(max(2 * wait_s, MIN_RETRY_S), MAX_RETRY_S)
                else:
                    wait_s = MIN_RETRY_S
                await anyio.sleep(wait_s)
                await _open_with_retry(self, stack, lambda: None)
                _log.warning("resource %s was reopened after a failure", self.name)
            finally:
                del self._reopened[loop]
                reopened.set()


class ProcessResources:
    """The resources of a child process. Each one is opened on first use, and closed when `stack` exits."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._getters: dict[Resource[Any], Callable[[], Any]] = {}

    def get[T](self, resource: Resource[T]) -> T:
        """Return a resource's value, opening it if necessary. Exceptions from the generator propagate.

        Raises `StartFailed` if the resource has failed and is not open again yet.
        """
        resource = resource.for_task()
        if resource not in self._getters:
            self._getters[resource] = self._open(resource)
        return self._getters[resource]()

    def _open[T](self, resource: Resource[T]) -> Callable[[], T]:
        function = resource._function  # pyright: ignore[reportPrivateUsage]
        if not inspect.isasyncgenfunction(function):
            value = self._enter(contextmanager(function)())
            return lambda: value
        portal = self._stack.enter_context(start_blocking_portal())
        self._enter(portal.wrap_async_context_manager(resource.kept_open(retry_open=False)))
        # Read the value without the portal, which would await an awaitable value and block during a slow reopen.
        loop = portal.call(asyncio.get_running_loop)
        return lambda: resource._value_in(loop)  # pyright: ignore[reportPrivateUsage]

    def _enter[T](self, manager: AbstractContextManager[T]) -> T:
        value = manager.__enter__()
        # Never throw this process's errors into the generator.
        self._stack.callback(manager.__exit__, None, None, None)
        return value


class Use:
    """A parameter default that the worker replaces with an open resource."""

    __slots__ = ("resource",)

    def __init__(self, resource: Resource[Any]) -> None:
        self.resource = resource

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{self!r} has no attribute {name!r}, because it is only a placeholder for the resource; "
            "when you call the function outside a worker, pass the resource as an argument"
        )

    def __repr__(self) -> str:
        return f"use({self.resource.name})"


def use[T](resource: Resource[T]) -> T:
    """Declare that a parameter receives a resource from the worker.

    Use the return value as the parameter's default::

        @shop.task
        async def charge(order: str, pool: Pool = use(db)) -> None: ...

    Callers omit the parameter, and it is not included in the message. A unit test that calls the function directly
    passes its own value.

    Args:
        resource: A resource defined with `@service.resource`.

    Returns:
        A placeholder that the worker replaces with the open resource.

    Raises:
        ConfigError: `resource` was not defined with `@service.resource`.
    """
    if not isinstance(resource, Resource):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise ConfigError(f"use() takes a resource, not {resource!r:.80}; decorate the function with @service.resource")
    return cast("T", Use(resource))


def with_resources(uses: Mapping[str, Use]) -> dict[str, Any]:
    """Return the open resources, keyed by parameter name. Raises `UsageError` if any of them is not open."""
    return {name: placeholder.resource.value for name, placeholder in uses.items()}


def injected(call: Callable[..., Any], uses: Mapping[str, Use], *, is_async: bool = True) -> Callable[[], Any]:
    """Wrap a call so that it receives the open resources, after waiting briefly for any that are being reopened."""

    async def wait_for_resources() -> dict[str, Any]:
        with anyio.move_on_after(MAX_RETRY_S):
            for placeholder in uses.values():
                await placeholder.resource.wait_until_reopened()
        return with_resources(uses)

    async def call_async() -> Any:
        resources = await wait_for_resources()
        return await call(**resources)

    def call_in_thread() -> Any:
        resources = anyio.from_thread.run(wait_for_resources)
        return call(**resources)

    return call_async if is_async else call_in_thread


@asynccontextmanager
async def opened(
    resources: Sequence[Resource[Any]],
    *,
    retry_open: bool = False,
    stop: anyio.Event | None = None,
    on_demand: Collection[Resource[Any]] = (),
) -> AsyncGenerator[None]:
    """Open resources in the order in which they were defined, and close them in reverse order on exit.

    A resource that fails while it is open is closed and reopened. The other resources stay open.

    Args:
        resources: The resources to open.
        retry_open: Whether to continue without a resource that fails or is slow to open, and to retry it in the
            background. Otherwise, its error is raised.
        stop: If this event is set while the resources are being opened, `StoppedAtBoot` is raised.
        on_demand: Those of the resources whose first use starts to open them. That use raises `StartFailed`.
    """
    wait_for_stop = stop.wait if stop else anyio.sleep_forever
    async with AsyncExitStack() as stack:
        is_open = False
        async with move_on_when(wait_for_stop):
            for resource in resources:
                manager = resource.kept_open(retry_open=retry_open, on_demand=resource in on_demand)
                await stack.enter_async_context(manager)
            is_open = True
        if not is_open:
            raise StoppedAtBoot("stopped while waiting for resources to open")
        yield


async def _open_with_retry(resource: Resource[Any], stack: AsyncExitStack, on_failure: Callable[[], None]) -> None:
    def report(error: Exception, wait_s: float) -> None:
        resource.error = error_info(error)
        on_failure()
        text = "cannot open resource %s: %s: %s; tasks that use it cannot start; retrying in %g s"
        # Log a traceback only for the first failure, because later failures usually have the same traceback.
        trace = error if wait_s == MIN_RETRY_S else None
        _log.warning(text, resource.name, type(error).__name__, error, wait_s, exc_info=trace)

    await retrying(partial(resource.open, stack), Exception, doubling(MIN_RETRY_S, MAX_RETRY_S), report)
    resource.error = None


@asynccontextmanager
async def _in_threads[T](function: Callable[[], Generator[T]]) -> AsyncGenerator[T]:
    """Open and close a synchronous resource in worker threads, because either operation may block."""

    manager = contextmanager(function)()
    value = await run_abandonable(manager.__enter__)
    yield value
    await run_abandonable(manager.__exit__, None, None, None)
