"""The event loop that the blocking classes share. Each process runs one such loop in a background thread.

The thread sends heartbeats and reconnects while the program's threads block. All objects share one loop, so that they
use the same `memory://` broker. The first `connect()` starts the loop, which then runs until the process exits.

The thread is a daemon thread that an `atexit` handler stops, so a program can exit without calling `disconnect()`.
anyio's `start_blocking_portal` is not used, because it would join the thread without a timeout.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any, Final, TypeVar

import anyio

from fogactors.bridge import LOOP_STOPPED, LoopCall, in_event_loop
from fogactors.errors import BusUnavailable, ConfigError
from fogactors.tasks.middleware import installed

T = TypeVar("T")

_log: Final = logging.getLogger("fogactors.blocking")


class LoopThread:
    """A thread that runs an event loop.

    The `pid` attribute identifies the process that started the thread, because threads do not survive a fork.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._has_stopped = False
        self._stopping = asyncio.Event()
        self._waiting: dict[Future[Any], LoopCall[Any]] = {}
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="fogactors loop", daemon=True)
        self._thread.start()

    @property
    def is_alive(self) -> bool:
        return not self._has_stopped and self.pid == os.getpid() and self._thread.is_alive()

    def start(self, function: Callable[..., Awaitable[T]], *args: Any, lends_thread: bool = False) -> LoopCall[T]:
        """Start running a function in the loop. The call is cancelled if the loop stops.

        Raises:
            ConfigError: An event loop is running in the calling thread.
            BusUnavailable: The loop has stopped.
        """
        check_thread()
        if not self.is_alive:
            raise BusUnavailable(LOOP_STOPPED)
        call = LoopCall(self._loop, function, *args, lends_thread=lends_thread)
        self._waiting[call.future] = call
        call.future.add_done_callback(self._waiting.pop)
        if self._has_stopped:  # The loop stopped before the call was registered.
            call.future.cancel()
        return call

    def call(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run a function in the loop and return its result. The function must enforce its own timeout."""
        return self.start(function, *args, lends_thread=bool(installed)).result()

    def stop(self, timeout: float) -> None:
        """Cancel all calls and stop the thread. The calls and the thread each have `timeout` seconds to finish."""
        self._has_stopped = True
        calls = self._waiting.copy()
        for call in calls.values():
            call.cancel()
        wait(calls, timeout)
        with suppress(RuntimeError):  # The loop is already closed.
            self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(timeout)

    def _run(self) -> None:
        try:
            anyio.run(self._main, backend_options={"loop_factory": lambda: self._loop})
        except BaseException as error:
            _log.error("the event loop has failed: %s: %s", type(error).__name__, error)
        finally:
            self._cancel_calls()

    def _cancel_calls(self) -> None:
        self._has_stopped = True
        for future in tuple(self._waiting):  # Release the waiting callers, which would otherwise block forever.
            future.cancel()

    async def _main(self) -> None:
        try:
            await self._stopping.wait()
        finally:
            if not self._stopping.is_set():
                _log.error("the event loop stopped unexpectedly, which closes all connections")
            self._cancel_calls()  # The remaining tasks may take a while to exit.


_lock = threading.Lock()
_loop: LoopThread | None = None
_inherited: list[LoopThread | None] = []


def current() -> LoopThread:
    """Return this process's background loop, starting it on first use.

    Raises:
        ConfigError: An event loop is running in the calling thread.
    """
    global _loop
    check_thread()
    with _lock:
        if _loop is None or not _loop.is_alive:
            _loop = LoopThread()
        return _loop


def check_thread() -> None:
    """Raise `ConfigError` if this thread has a running event loop, which a blocking call would stall."""
    if in_event_loop():
        raise ConfigError(
            "this call would block the event loop in this thread; use the asynchronous `fogactors` classes with "
            "`async with`, or run the call in a thread (anyio.to_thread.run_sync)",
            code="deadlock",
        )


def after_fork(call: Callable[[], None]) -> None:
    """Register a function to run in the child process after each fork. This does nothing on Windows."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=call)


def _forked() -> None:
    global _lock, _loop
    # Keep the old loop alive. Its finalizer would remove the parent's file descriptors from the shared epoll instance.
    _inherited.append(_loop)
    _lock, _loop = threading.Lock(), None


after_fork(_forked)
