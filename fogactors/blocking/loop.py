"""The event loop behind the blocking classes: one for a process, in a thread of its own.

The thread keeps heartbeats and reconnects going while the program's own threads block. All objects share one loop, so
that they find the same broker at `memory://`. The first `connect()` starts it, and it ends with the process.

It is a daemon thread that `atexit` ends, so that a program without `disconnect()` ends as well. anyio's
`start_blocking_portal` would join the thread without a time limit.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future
from typing import Any, Final, TypeVar

import anyio
from anyio.from_thread import BlockingPortal

from fogactors.errors import BusUnavailable, ConfigError

ENDED: Final = "the thread of the event loop has ended; the call may have been carried out; connect() anew"
START_S: Final = 10.0
"""How long the thread may take to start."""

T = TypeVar("T")

_log: Final = logging.getLogger("fogactors.blocking")


class LoopThread:
    """A thread with an event loop. `pid`: its process; a forked process does not have the thread.

    Raises:
        BusUnavailable: the thread did not start.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._is_over = self._is_asked = False
        self._waiting: set[Future[Any]] = set()
        ready: Future[BlockingPortal] = Future()
        self._thread = threading.Thread(target=self._run, args=(ready,), name="fogactors loop", daemon=True)
        self._thread.start()
        try:
            self._portal = ready.result(START_S)
        except TimeoutError:
            raise BusUnavailable(f"the thread of the event loop did not come up within {START_S:g} s") from None

    @property
    def is_alive(self) -> bool:
        return not self._is_over and self.pid == os.getpid() and self._thread.is_alive()

    def start(self, function: Callable[..., Awaitable[T]], *args: Any) -> Future[T]:
        """Start a function in the loop and return its future; cancelling that cancels the function.

        It runs in the caller's context, so that its messages belong to the caller's conversation.

        Raises:
            ConfigError: an event loop runs in this thread.
            BusUnavailable: the loop's thread has ended.
        """
        check_thread()
        try:
            future = self._portal.start_task_soon(function, *args)
        except RuntimeError as error:  # closed
            raise BusUnavailable(ENDED) from error
        self._waiting.add(future)
        future.add_done_callback(self._waiting.discard)
        if not self.is_alive:  # it may have ended before it knew this future
            future.cancel()
        return future

    def wait(self, future: Future[T], timeout: float | None = None) -> T:
        """Return the result of a future; cancel it when the wait is interrupted. Raises `TimeoutError`."""
        try:
            return future.result(timeout)
        except CancelledError:
            raise BusUnavailable(ENDED) from None
        except BaseException:
            future.cancel()  # does nothing when it is done
            raise

    def call(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run a function in the loop and return its result. The function must have a deadline of its own."""
        return self.wait(self.start(function, *args))

    def stop(self, timeout: float) -> None:
        """End the thread within `timeout` seconds; its tasks are cancelled."""
        self._is_asked = True
        try:
            self._portal.start_task_soon(self._portal.stop, True)
        except RuntimeError:
            return
        self._thread.join(timeout)

    def _run(self, ready: Future[BlockingPortal]) -> None:
        try:
            anyio.run(self._main, ready)
        except BaseException as error:
            if not ready.done():
                ready.set_exception(error)
            _log.error("the thread of the event loop has ended: %s: %s", type(error).__name__, error)
        finally:
            self._give_up()

    def _give_up(self) -> None:
        self._is_over = True
        for future in tuple(self._waiting):  # or their callers would wait forever
            future.cancel()

    async def _main(self, ready: Future[BlockingPortal]) -> None:
        async with BlockingPortal() as portal:
            ready.set_result(portal)
            try:
                await portal.sleep_until_stopped()
            finally:
                if not self._is_asked:
                    _log.error("the event loop ends unexpectedly, and with it all connections")
                self._give_up()  # now, because its tasks may take a while to end


_lock = threading.Lock()
_loop: LoopThread | None = None
_inherited: list[LoopThread | None] = []


def current() -> LoopThread:
    """Return the loop of this process; start it at the first use. Raises as `LoopThread` and `check_thread`."""
    global _loop
    check_thread()
    with _lock:
        if _loop is None or not _loop.is_alive:
            _loop = LoopThread()
        return _loop


def check_thread() -> None:
    """Check that a call may block this thread. Raises `ConfigError` when an event loop runs in it."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise ConfigError(
        "this would block the event loop that runs in this thread: use the classes of `fogactors` with `async with` "
        "there, or call it in a thread (anyio.to_thread.run_sync)"
    )


def after_fork(call: Callable[[], None]) -> None:
    """Call a function in each forked process. Windows has none."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=call)


def _forked() -> None:
    global _lock, _loop
    # Kept, because its finalizer would remove the parent's descriptors from the epoll that both processes share.
    _inherited.append(_loop)
    _lock, _loop = threading.Lock(), None


after_fork(_forked)
