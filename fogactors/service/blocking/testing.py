"""`Service.testing`. In a synchronous test, the test system runs in the background event loop of the blocking API."""

import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import wraps
from typing import Any, Concatenate, cast, overload

from fogactors.errors import ConfigError, UsageError
from fogactors.service.blocking.facade import Facade, close_if_implicit
from fogactors.service.blocking.loop import can_block
from fogactors.service.client.direct import DirectClient
from fogactors.service.link import open_with_worker
from fogactors.tasks.define.resources import Resource, opened
from fogactors.tasks.run.devices import Devices
from fogactors.testing import DeadLetters, EventRecorder, Fog, fog
from fogactors.wire.messages import DeadLetter
lazy from fogactors.service.service import Service


@overload
def _blocking[**P, R](
    method: Callable[Concatenate[Any, P], Awaitable[R]], owner: Callable[[Fog], object] = ...
) -> Callable[Concatenate[BlockingFog, P], R]: ...
@overload
def _blocking[**P, R](
    method: Callable[Concatenate[Any, P], R], owner: Callable[[Fog], object] = ...
) -> Callable[Concatenate[BlockingFog, P], R]: ...
def _blocking(method: Callable[..., Any], owner: Callable[[Fog], object] = lambda fog: fog) -> Callable[..., Any]:
    """Return a method that runs `method` in the test system's event loop, on the object that `owner` selects."""

    @wraps(method)
    def blocking(self: BlockingFog, *args: Any, **kwargs: Any) -> Any:
        return self.run(lambda fog: method(owner(fog), *args, **kwargs))

    return blocking


class BlockingFog(Facade[Fog]):
    """The synchronous interface to a test system, as yielded by `with service.testing()`.

    Its methods behave like those of `Fog`. Submit tasks through `service.blocking`.

    Args:
        start: A function that returns the context manager for the test system.
    """

    def __init__(self, start: Callable[[], AbstractAsyncContextManager[Fog]]) -> None:
        super().__init__()
        self._start = start

    def __repr__(self) -> str:
        return "the test system"

    def _create(self) -> AbstractAsyncContextManager[Fog]:
        return self._start()

    fail_next = _blocking(Fog.fail_next)
    now = _blocking(Fog.now)
    advance = _blocking(Fog.advance)
    run_schedules = _blocking(Fog.run_schedules)
    run_actors = _blocking(Fog.run_actors)
    idle = _blocking(Fog.idle)
    wait_idle = _blocking(Fog.wait_idle)
    ready = _blocking(Fog.ready)
    kill = _blocking(Fog.kill)
    cut = _blocking(Fog.cut)
    stop = _blocking(Fog.stop)
    wait_for_dead_letter = _blocking(DeadLetters.wait_for, lambda fog: fog.dead_letters)
    wait_for_event = _blocking(EventRecorder.wait_for, lambda fog: fog.recorder)

    @property
    def dead_letters(self) -> list[DeadLetter]:
        """The dead letters that have been stored so far, oldest first."""
        return self.run(lambda fog: fog.dead_letters[:])

    @overload
    def run[R](self, function: Callable[[Fog], Awaitable[R]]) -> R: ...
    @overload
    def run[R](self, function: Callable[[Fog], R]) -> R: ...
    def run(self, function: Callable[[Fog], Any]) -> Any:
        """Call a function in the test system's event loop, because the parts of a `Fog` are not thread-safe.

        Args:
            function: A synchronous or asynchronous function, such as `lambda system: system.broker.faults.down()`.

        Returns:
            The function's return value.
        """

        async def call(fog: Fog) -> Any:
            value = function(fog)
            return await value if inspect.isawaitable(value) else value

        return self.run_in_loop(call)


@asynccontextmanager
async def running_in_kit(
    service: Service, background: bool, replacements: Mapping[Resource[Any], object], options: dict[str, Any]
) -> AsyncGenerator[Fog]:
    """Start the test kit, and run a service in it. See `Service.testing`."""
    internals = service.internals
    for resource in replacements:
        if resource not in internals.all_resources:
            raise ConfigError(f"cannot replace {resource!r:.80}, because it is not a resource of {internals.title}")
    await close_if_implicit(service.blocking)  # An earlier test may have used the service without the test kit.
    if internals.connection.is_open or service.blocking.is_connected:
        raise UsageError(
            f"{internals.title} is already connected; use testing() outside its `async with` block, "
            "or call `service.blocking.disconnect()` first"
        )

    settings = options.get("settings") or internals.load_settings()
    options = {"registry": internals.registry, **options, "settings": settings}
    schedules = service.schedules.declared(settings.schedules)
    jobs = [job for job in internals.background_jobs.values() if background and job.runs_in_tests]
    async with AsyncExitStack() as stack:
        for resource, value in replacements.items():
            stack.enter_context(resource.replaced_by(value))
        resources = internals.resources_on(Devices(is_simulated=True), excluded=replacements)
        await stack.enter_async_context(opened(resources))
        system = await stack.enter_async_context(fog(service=service.name, schedules=schedules, **options))
        system.failures.replaced_resources.update(resource.name for resource in replacements)
        await internals.connection.acquire(open_with_worker(service, system.program, jobs))
        stack.push_async_callback(internals.connection.release)

        async def with_client(client: DirectClient) -> Fog:
            system.suspended.readers.append(client.submitter.results)
            return replace(system, submitter=client.submitter, bus=client.session.bus)

        yield await internals.connection.run(with_client)


class KitContext:
    """The return value of `Service.testing`, which supports `with` and `async with`, and can decorate a test."""

    def __init__(self, start: Callable[[], AbstractAsyncContextManager[Fog]]) -> None:
        self._start = start

    async def __aenter__(self) -> Fog:
        self._manager = self._start()
        return await self._manager.__aenter__()

    async def __aexit__(self, *exc_info: Any) -> bool | None:
        return await self._manager.__aexit__(*exc_info)

    def __enter__(self) -> BlockingFog:
        if not can_block():
            raise TypeError("testing() requires `async with` in an `async def` test, to avoid blocking its event loop")
        self._blocking = BlockingFog(self._start)
        self._blocking.connect()
        return self._blocking

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            self._blocking.disconnect()
        except AssertionError:
            if error is None:  # The report of an unused `fail_next` must not hide the test's error.
                raise

    def __call__[F: Callable[..., Any]](self, test: F) -> F:
        @wraps(test)
        async def run_async(*args: Any, **kwargs: Any) -> Any:
            async with self._start():
                return await test(*args, **kwargs)

        @wraps(test)
        def run(*args: Any, **kwargs: Any) -> Any:
            with KitContext(self._start):
                return test(*args, **kwargs)

        return cast("F", run_async if inspect.iscoroutinefunction(test) else run)
