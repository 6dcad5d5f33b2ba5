"""Resources that a worker opens once and all its tasks share, such as a pool of database connections.

Worker processes import this module together with the tasks. So everything that needs an event loop is imported late.
"""

from __future__ import annotations

import inspect
import logging
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, cast, overload
from weakref import WeakKeyDictionary

from fogactors.calls import read_signature
from fogactors.errors import ConfigError, StoppedAtBoot

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator, Mapping, Sequence

    import anyio


MIN_RETRY_S: Final = 1.0
MAX_RETRY_S: Final = 30.0
"""The shortest and the longest wait between two tries to open a resource."""
CLOSE_S: Final = 10.0
"""The deadline for closing all resources."""

T = TypeVar("T")

_log: Final = logging.getLogger("fogactors.resources")


class Resource(Generic[T]):
    """A resource of a service, made by `@service.resource` from a generator that yields it once.

    Attributes:
        name: the name of its function.

    Raises:
        ConfigError: the function is no generator, or takes arguments.
    """

    @overload
    def __init__(self, function: Callable[[], AsyncIterator[T]]) -> None: ...
    @overload
    def __init__(self, function: Callable[[], Iterator[T]]) -> None: ...
    def __init__(self, function: Callable[[], Any]) -> None:
        self.name = getattr(function, "__name__", repr(function))
        self._is_async = inspect.isasyncgenfunction(function)
        if not self._is_async and not inspect.isgeneratorfunction(function):
            raise ConfigError(f"resource {self.name}: write a generator, which yields it and closes it after that")
        if read_signature(function).parameters:
            raise ConfigError(f"resource {self.name}: its function takes no arguments")
        self._function = function
        # By event loop, because most network clients belong to one.
        self._values: WeakKeyDictionary[AbstractEventLoop, T] = WeakKeyDictionary()

    def __repr__(self) -> str:
        return f"<resource {self.name}>"

    @property
    def value(self) -> T:
        """The open resource of the running event loop. Raises `ConfigError` if no worker has opened it."""
        import asyncio

        try:
            return self._values[asyncio.get_running_loop()]
        except KeyError:
            raise ConfigError(f"resource {self.name} is not open here: workers open it") from None

    async def open(self, stack: AsyncExitStack) -> None:
        """Open the resource until the stack is closed. Raises what its function raises."""
        import asyncio

        loop = asyncio.get_running_loop()
        held = asynccontextmanager(self._function)() if self._is_async else _in_threads(self._function)
        self._values[loop] = await held.__aenter__()

        async def close() -> None:
            del self._values[loop]
            try:
                await held.__aexit__(None, None, None)
            except Exception:  # the work is done, and the others are to be closed too
                _log.exception("cannot close resource %s", self.name)

        stack.push_async_callback(close)


class Use:
    """The default value of a parameter that the worker fills with a resource."""

    __slots__ = ("resource",)

    def __init__(self, resource: Resource[Any]) -> None:
        self.resource = resource

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"{self!r} has no {name!r}: outside of a worker pass something else to the function")

    def __repr__(self) -> str:
        return f"use({self.resource.name})"


def use(resource: Resource[T]) -> T:
    """Request a resource, as the default of a parameter: `async def charge(order: str, pool: Pool = use(db))`.

    Callers leave the parameter out, and it is not part of the message. A unit test passes its own value.

    Raises:
        ConfigError: `resource` is no resource.
    """
    if not isinstance(resource, Resource):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise ConfigError(f"use() takes a resource, not {resource!r:.80}; put @service.resource above its function")
    return cast("T", Use(resource))


def with_resources(uses: Mapping[str, Use]) -> dict[str, Any]:
    """Return the open resources by parameter name. Raises `ConfigError` if one is not open."""
    return {name: each.resource.value for name, each in uses.items()}


@asynccontextmanager
async def opened(
    resources: Sequence[Resource[Any]], *, retry_open: bool = False, stop: anyio.Event | None = None
) -> AsyncGenerator[None]:
    """Hold resources open, in the order of their definition; close them in reverse.

    Args:
        resources: the resources to open.
        retry_open: whether to log a failure and try again, instead of raising it.
        stop: ends the wait with `StoppedAtBoot`.
    """
    import anyio
    from anyio.abc import TaskStatus

    from fogactors.core.owner import OwnedTaskGroup
    from fogactors.core.scopes import move_on_when

    close, closed = anyio.Event(), anyio.Event()

    async def hold(*, task_status: TaskStatus[None]) -> None:
        # In an asyncio task of its own: a resource may have a cancel scope, which the same task must enter and exit.
        try:
            async with AsyncExitStack() as stack:
                for resource in resources:
                    await (_open_with_retry(resource, stack) if retry_open else resource.open(stack))
                task_status.started()
                await close.wait()
        finally:
            closed.set()

    async with OwnedTaskGroup("resources") as tasks:
        async with move_on_when(stop.wait if stop else anyio.sleep_forever):
            await tasks.start(hold)
        if closed.is_set():
            raise StoppedAtBoot("stopped while it waited for its resources")
        try:
            yield
        finally:
            close.set()
            with anyio.move_on_after(CLOSE_S, shield=True):
                await closed.wait()


async def _open_with_retry(resource: Resource[Any], stack: AsyncExitStack) -> None:
    import anyio

    wait_s = MIN_RETRY_S
    while True:
        try:
            return await resource.open(stack)
        except Exception as error:
            text = "cannot open resource %s: %s: %s; this worker takes no task, and tries again in %g s"
            # Only the first traceback, because the others mostly repeat it.
            trace = error if wait_s == MIN_RETRY_S else None
            _log.warning(text, resource.name, type(error).__name__, error, wait_s, exc_info=trace)
        await anyio.sleep(wait_s)
        wait_s = min(2 * wait_s, MAX_RETRY_S)


@asynccontextmanager
async def _in_threads(function: Callable[[], Generator[T]]) -> AsyncGenerator[T]:
    """Open and close a synchronous resource in threads, because both may block."""
    import anyio.to_thread

    held = contextmanager(function)()
    yield await anyio.to_thread.run_sync(held.__enter__, abandon_on_cancel=True)
    await anyio.to_thread.run_sync(held.__exit__, None, None, None, abandon_on_cancel=True)
