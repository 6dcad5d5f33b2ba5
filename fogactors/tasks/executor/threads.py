"""Threads for tasks that are plain functions."""

from __future__ import annotations

import asyncio
from collections import deque
from contextvars import Context, copy_context
from queue import Empty, SimpleQueue
from typing import Any

from fogactors.tasks.executor.attempt import Thread
from fogactors.tasks.thread_scope import ThreadScope, current_scope

try:
    from sniffio import current_async_library_cvar as library_marker
except ImportError:
    library_marker = None

Call = tuple[Context, Thread, asyncio.Future[None]]


class ThreadPool:
    """Runs calls in threads: in as many as there are calls at the same time, each one call after the other.

    anyio starts them, so that `anyio.from_thread` works in a task. To let it hand over each call as well would cost
    several times what a short call takes. The run queue limits tasks by CPU and memory; a limit of threads would be a
    second, hidden one.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._calls: SimpleQueue[Call | None] = SimpleQueue()
        """`None` ends one thread."""
        self._threads: set[asyncio.Task[None]] = set()
        self._free = 0
        self._ended: deque[asyncio.Future[None]] = deque()
        self._will_wake = False

    async def run(self, thread: Thread) -> None:
        """Wait until a call has ended. If this is cancelled and the call runs on, its thread ends with it.

        Raises:
            RuntimeError: no thread can be started.
        """
        context = copy_context()
        if library_marker is not None:  # as in threads of anyio: otherwise `anyio.run` would refuse to start there
            context.run(library_marker.set, None)
        done: asyncio.Future[None] = self._loop.create_future()
        if self._free > 0:
            self._free -= 1
        else:
            host = self._loop.create_task(self._host_thread(), context=self._context.copy())
            self._threads.add(host)
            host.add_done_callback(self._threads.discard)
        self._calls.put((context, thread, done))
        await done

    def close(self) -> None:
        """End each thread as soon as its call has ended, and wait for none."""
        for host in self._threads:
            self._calls.put(None)
            host.cancel()

    async def _host_thread(self) -> None:
        try:
            await ThreadScope().run_sync(self._work)
        except RuntimeError as error:  # no further thread can be started
            try:
                call = self._calls.get_nowait()
            except Empty:  # another thread has taken it
                self._free -= 1
                return
            if call is not None and not call[2].done():
                call[2].set_exception(error)

    # -- in a thread

    def _work(self) -> None:
        scope = current_scope.get()
        while True:
            call: Any = self._calls.get()
            if call is None:
                return
            context, thread, done = call
            thread.scope = scope
            context.run(current_scope.set, scope)
            context.run(thread.run)
            if thread.is_abandoned:
                return
            self._ended.append(done)
            del call, context, thread, done  # or they would live until the next call
            if not self._will_wake:  # once for all that end until the loop comes to it
                self._will_wake = True
                try:
                    self._loop.call_soon_threadsafe(self._wake)
                except RuntimeError:  # the loop has ended
                    return

    # -- in the event loop

    def _wake(self) -> None:
        self._will_wake = False  # before looking, so that nothing is missed
        while self._ended:
            done = self._ended.popleft()
            self._free += 1
            if not done.done():
                done.set_result(None)
