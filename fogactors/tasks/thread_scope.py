"""Cancellation of the `anyio.from_thread.run` calls of a worker thread.

anyio runs each such call as a new asyncio task in the thread's cancel scope, but it stops delivering a cancellation as
soon as the scope is empty. A thread that is cancelled between two calls would therefore never notice. To close that
gap without polling, the first cancellation installs a task factory that restarts the delivery for each later call.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, TypeVar

import anyio
import anyio.to_thread

from fogactors.calls import release_locals

T = TypeVar("T")

current_scope: Final[ContextVar[ThreadScope | None]] = ContextVar("fogactors thread scope", default=None)
"""The scope of the current worker thread. The thread's calls into the event loop inherit it."""


class ThreadScope:
    """The cancel scope of one worker thread. Use it only from the event loop."""

    def __init__(self) -> None:
        self._scope = anyio.CancelScope()
        self._child = anyio.CancelScope()

    async def run_sync(self, function: Callable[[], T], limiter: anyio.CapacityLimiter | None = None) -> T:
        """Call a function in a thread and return its result. Without a `limiter`, the thread starts at once.

        `asyncio.Task.cancel` interrupts the wait, whereas an anyio cancellation waits for the thread.
        """

        def call() -> T:
            current_scope.set(self)
            try:
                return function()
            except BaseException as error:
                release_locals(error)  # The caller may have stopped waiting.
                raise

        with self._scope:
            with self._child:  # Entering a scope links it to its parent.
                pass
            # With `abandon_on_cancel`, the thread would use an internal scope of anyio instead of this one.
            return await anyio.to_thread.run_sync(call, limiter=limiter or anyio.CapacityLimiter(math.inf))
        raise asyncio.CancelledError  # The scope was cancelled before the thread started.

    def cancel(self) -> None:
        """Cancel the thread's current call into the event loop and all later ones."""
        loop = asyncio.get_running_loop()
        if not isinstance(factory := loop.get_task_factory(), _TaskFactory):
            loop.set_task_factory(_TaskFactory(factory))
        self._scope.cancel()
        self.deliver_soon(loop)

    def deliver_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Deliver the cancellation, if any, once the tasks that are already scheduled have started."""
        if self._scope.cancel_called:
            loop.call_soon(self._deliver)

    def _deliver(self) -> None:
        # Removing a shield makes anyio deliver the parent's cancellation again.
        self._child.shield = True
        self._child.shield = False


class _TaskFactory:
    """A wrapper around a loop's task factory that notifies a `ThreadScope` when its thread creates a task."""

    def __init__(self, wrapped: Callable[..., Any] | None) -> None:
        self._wrapped = wrapped

    def __call__(self, loop: asyncio.AbstractEventLoop, coro: Any, /, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = (
            asyncio.Task(coro, loop=loop, **options) if self._wrapped is None else self._wrapped(loop, coro, **options)
        )
        if (scope := current_scope.get()) is not None:
            scope.deliver_soon(loop)
        return task
