"""Helpers for calling async functions in an event loop that runs in another thread.

anyio's `BlockingPortal` is not suitable for two reasons. It must be entered from inside the target loop, and if that
loop is blocked, starting a call waits with no timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from typing import Any, Final, Generic, TypeVar

import anyio

from fogactors.errors import BusUnavailable, ConfigError

T = TypeVar("T")

LOOP_STOPPED: Final = "the event loop has stopped; the call may have been executed; call connect() again"


class LoopCall(Generic[T]):
    """An async function call that runs in another thread's event loop, with a copy of the caller's context.

    Args:
        loop: The event loop.
        function: The function to call.
        args: The function's positional arguments.

    Attributes:
        future: The future that holds the call's result. While the loop is running, call `LoopCall.cancel` to cancel the
            call. Cancelling the future directly would interrupt shielded blocks.

    Raises:
        BusUnavailable: The loop is closed.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, function: Callable[..., Awaitable[T]], *args: Any) -> None:
        started: Future[anyio.CancelScope] = Future()
        self._started = started
        self._loop = loop

        async def run() -> T:
            if started.set_running_or_notify_cancel():  # Skip the call if the caller has stopped waiting.
                with anyio.CancelScope() as scope:
                    started.set_result(scope)
                    return await function(*args)
            raise asyncio.CancelledError

        coroutine = run()
        try:
            self.future = asyncio.run_coroutine_threadsafe(coroutine, loop)
        except RuntimeError as error:
            coroutine.close()
            raise BusUnavailable(LOOP_STOPPED) from error

    def result(self, timeout: float | None = None, *, start_timeout: float | None = None) -> T:
        """Block until the call finishes and return its result. An interruption, such as Ctrl-C, cancels the call.

        Args:
            timeout: Seconds to wait for the result.
            start_timeout: Seconds to wait for the loop to start the call.

        Raises:
            ConfigError: The call did not start within `start_timeout` and will not be run.
            TimeoutError: The call did not finish in time.
            BusUnavailable: The loop has stopped.
        """
        try:
            if start_timeout is not None:
                with self._starting():
                    self._started.result(start_timeout)
            return self.future.result(timeout)
        except CancelledError:
            raise BusUnavailable(LOOP_STOPPED) from None
        finally:
            self.cancel()

    async def wait(self, *, start_timeout: float | None = None) -> T:
        """Await the result from another event loop. See `result` for the meaning of `start_timeout`."""
        try:
            if start_timeout is not None:
                with self._starting():
                    async with asyncio.timeout(start_timeout):
                        await asyncio.wrap_future(self._started)
            return await asyncio.shield(asyncio.wrap_future(self.future))
        finally:
            self.cancel()

    def cancel(self) -> None:
        """Cancel the call from any thread, without interrupting its shielded blocks."""
        if not self.future.done() and not self._started.cancel():
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._started.result().cancel)

    @contextmanager
    def _starting(self) -> Generator[None]:
        try:
            yield
        except TimeoutError:
            if self._started.cancel():
                raise ConfigError(
                    "the service runs in another event loop, and that loop is blocked; move blocking code, such as a "
                    "synchronous test client, to a thread",
                    code="deadlock",
                ) from None


def in_event_loop() -> bool:
    """Return whether an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
