"""Manage a service's connection, including when it opens and closes and which event loop owns it."""

import asyncio
import os
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from contextvars import Context, ContextVar, copy_context
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

import anyio
from anyio.lowlevel import RunVar
from msgspec import Struct, field

from fogactors.errors import BusUnavailable, StartFailed, StoreUnavailable, UsageError
from fogactors.features.actors.turn import current_turn, outside_turn
from fogactors.util.bridge import LoopCall
from fogactors.util.forks import Process, current_process
from fogactors.util.timings import DEFAULT_TIMINGS
from fogactors.util.tracing import correlation_id, traced
lazy from fogactors.runtime.config.settings import Settings
lazy from fogactors.service.client.direct import DirectClient


class HostProcess(Struct, frozen=True):
    """A worker process in which services connect automatically on first use. See `hosting`."""

    settings: "Settings"
    services: Sequence[object]
    config: Path | None
    stack: AsyncExitStack
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    pid: int = field(default_factory=lambda: current_process().pid)
    handled_events: dict[str, OrderedDict[str, float]] = field(default_factory=dict)
    """See `EventBus.handled`. A worker that loses the broker during startup replaces its event bus."""


current_host: Final[RunVar[HostProcess | None]] = RunVar("fogactors host of services", None)
remote_hosts: Final[list[HostProcess]] = []
"""The active `HostProcess` objects that use an external broker rather than an in-memory one.

Calls from other threads, including the `blocking` API, are forwarded to the host's event loop, so that they share its
connections. A forked process opens separate connections with the host's settings.
"""
_borrowed: Final[ContextVar[ServiceConnection | None]] = ContextVar("fogactors borrowed connection", default=None)


@asynccontextmanager
async def hosting(settings: Settings, services: Sequence[object], config: Path | None) -> AsyncGenerator[None]:
    """Connect services on first use, so that running tasks can submit other tasks. Disconnect them on exit.

    These connections share nothing with the process's `Program`. Resources use them before the program starts and after
    it stops, and a burst of store requests from a task must not delay the executor's results and lease renewals.

    Args:
        settings: The process's settings. They also apply to services that do not specify a different broker.
        services: The services that the process runs.
        config: The configuration file, if it is not the default one.
    """
    async with AsyncExitStack() as stack:
        host = HostProcess(settings, services, config, stack)
        current_host.set(host)
        if not settings.bus.is_embedded:
            remote_hosts.append(host)
            stack.callback(remote_hosts.remove, host)
        try:
            yield
        finally:
            current_host.set(None)


class _LoopState(Struct):
    """The state of a connection in one event loop.

    Attributes:
        lock: Held while the client opens or closes.
        users: The number of active `async with` blocks.
        forwarded: The number of additional `async with` blocks whose calls are forwarded to another event loop.
    """

    lock: anyio.Lock = field(default_factory=anyio.Lock)
    stack: AsyncExitStack = field(default_factory=AsyncExitStack)
    client: "DirectClient | None" = None
    users: int = 0
    forwarded: int = 0
    is_closing: bool = False


class ServiceConnection:
    """A service's connection to the broker. It maintains one reference-counted `DirectClient` per event loop.

    An in-memory broker can be used from only one event loop. With such a broker, the connection is pinned to the
    broker's loop, and calls from other loops are forwarded to that loop. In a worker process, it is pinned to the
    worker's loop; see `remote_hosts`.
    """

    def __init__(self, title: str, open_link: Callable[[], AbstractAsyncContextManager[DirectClient]]) -> None:
        self._title = title
        self._open_link = open_link
        self._states: WeakKeyDictionary[asyncio.AbstractEventLoop, _LoopState] = WeakKeyDictionary()
        self._pinned: dict[Process, asyncio.AbstractEventLoop | None] = {}
        self.timings = DEFAULT_TIMINGS
        self.before_close: list[Callable[[], Awaitable[None]]] = []
        """The functions that finish background work while the client is still open. Each must have a timeout."""
        self.is_forwarded: bool | None = None
        """Whether an edge site forwards the service's work, or `None` if the service has never been connected."""

    @property
    def is_open(self) -> bool:
        """Whether the service is connected in the running event loop."""
        return self._state.client is not None

    @property
    def pinned_loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop that runs this process's workers, or `None` if the workers run in other processes."""
        if not (self._pinned or remote_hosts):  # This is the usual case in a client.
            return None
        loop = self._loop or next((host.loop for host in remote_hosts if host.pid == os.getpid()), None)
        if loop is None or loop.is_closed():
            return None
        return loop

    @property
    def start_timeout_s(self) -> float:
        """The timeout in seconds for the pinned event loop to start a call that was forwarded from another thread."""
        return self.timings.loop_call_s if self._loop else self.timings.worker_call_s

    @property
    def is_borrowed(self) -> bool:
        """Whether the caller runs in a context that `lend` returned."""
        return _borrowed.get() is self

    def lend(self) -> Context:
        """Return a context for a background job, which uses this connection but must not acquire it.

        In-process mode stops the job when the last reference is released, so a job with a reference would never stop.
        """
        context = copy_context()
        context.run(_borrowed.set, self)
        return context

    @contextmanager
    def pinned(self) -> Generator[None]:
        """Within the `with` block, forward calls made in other threads to the running event loop."""
        process = current_process()
        previous = self._loop
        self._pinned[process] = asyncio.get_running_loop()
        try:
            yield
        finally:
            self._pinned[process] = previous

    async def acquire(self, client: AbstractAsyncContextManager[DirectClient] | None = None) -> None:
        """Increment the connection's reference count, and open the connection if this is the first reference.

        If `client` is given, it is opened instead of the service's default client.
        """
        state = self._state
        if client is None and self.pinned_loop not in (None, asyncio.get_running_loop()):
            state.forwarded += 1
        elif state.is_closing and correlation_id() is not None:
            state.users += 1  # Skip the lock, because `release` holds it while waiting for this task to finish.
        else:
            async with state.lock:
                if state.client is None:
                    # Do not inherit the current trace or turn, because the connection outlives its first caller.
                    with traced(None), outside_turn():
                        state.client = await state.stack.enter_async_context(client or self._open_link())
                    self.is_forwarded = state.client.is_forwarded
                state.users += 1

    async def release(self) -> None:
        """Decrement the reference count. When it reaches zero, drain the in-process workers and disconnect."""
        state = self._state
        if state.forwarded:
            state.forwarded -= 1
            return
        state.users -= 1
        if state.users or state.is_closing:
            return
        with anyio.CancelScope(shield=True):  # Shielding is safe, because every cleanup step has a timeout.
            async with state.lock:
                if state.users:  # Another caller acquired the connection while we waited for the lock.
                    return
                state.is_closing = True
                try:
                    for finish in self.before_close:
                        await finish()
                    if state.client is not None and state.client.drain is not None:
                        await state.client.drain()  # Drain before closing, because running tasks need the connection.
                    state.client = None
                    await state.stack.aclose()
                finally:
                    state.is_closing = False

    async def run[T](self, function: Callable[[DirectClient], Awaitable[T]]) -> T:
        """Call `function` with the service's `DirectClient`, in the event loop that owns the connection.

        Raises:
            UsageError: The service is not connected, or its event loop is blocked.
        """
        loop = self.pinned_loop
        if loop is not None and loop is not asyncio.get_running_loop():
            return await LoopCall(loop, self.run, function).wait(start_timeout=self.start_timeout_s)

        state = self._state
        if state.client is None and (self.is_borrowed or self._loop is not None) and not state.is_closing:
            # In-process mode runs background jobs and the calls of other threads while the client is still opening.
            async with state.lock:
                pass
        if state.client is None:
            await self._connect_in_worker()
        if state.client is None:
            raise UsageError(
                f"{self._title} is not connected; use it in an `async with` block, or call its `blocking` API in a "
                "thread, for example with `asyncio.to_thread` or Django's `sync_to_async`"
            )
        return await function(state.client)

    async def _connect_in_worker(self) -> None:
        """If this process is a worker, connect until it exits."""
        host = current_host.get()
        if host is None:
            return
        try:
            await self.acquire()
        except (BusUnavailable, StoreUnavailable) as error:
            if current_turn() is None:
                raise
            # `StartFailed` blocks the actor, so an outage does not use up the message's attempts.
            raise StartFailed(f"{self._title} cannot connect: {error}") from error
        host.stack.push_async_callback(self.release)

    @property
    def _loop(self) -> asyncio.AbstractEventLoop | None:
        """The loop that `pinned` selected in this process. A forked process must not use its parent's loop."""
        return self._pinned.get(current_process()) if self._pinned else None

    @property
    def _state(self) -> _LoopState:
        loop = asyncio.get_running_loop()  # Every message needs this lookup, and anyio's `RunVar` is much slower.
        state = self._states.get(loop)
        if state is None:
            state = _LoopState()
            self._states[loop] = state
        return state
