"""The asyncio tasks, called jobs, in which an executor runs attempts and settles deliveries.

Jobs are plain asyncio tasks, and one timer enforces all time limits. An anyio task group with a cancel scope for each
job would cost several times as much as running a short task.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from typing import Any, Final, cast

import anyio

from fogactors.tasks.garbage import collector

CANCEL_RETRY_S: Final = 1.0
"""How long to wait before cancelling a job again if it has suppressed a cancellation, in seconds."""

Job = asyncio.Task[None]


class _GuardedCoroutine:
    """A coroutine wrapper that converts the `GeneratorExit` of an awaited future to `RuntimeError`.

    asyncio throws a future's exception into the task that awaits it. For `GeneratorExit`, Python closes all nested
    coroutines instead of propagating it, so the job could not settle its message.
    """

    __slots__ = ("_coroutine", "send")

    def __init__(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._coroutine = coroutine
        self.send = coroutine.send

    def throw(self, error: BaseException) -> Any:
        try:
            if isinstance(error, GeneratorExit):
                cause, error = error, RuntimeError("an awaited task or thread raised GeneratorExit")
                error.__cause__ = cause
            return self._coroutine.throw(error)
        finally:
            del error  # The exception would otherwise form a reference cycle with this frame.

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        return self._coroutine.__await__()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)  # anyio and debuggers read `cr_frame` and similar attributes.


class Jobs:
    """A group of asyncio tasks.

    Args:
        failed: Called with any exception that a job raises. The other jobs keep running.

    Attributes:
        is_closed: Whether `close` has been called.
    """

    def __init__(self, failed: Callable[[Exception], None]) -> None:
        self._failed = failed
        self.loop = asyncio.get_running_loop()
        # With the embedded broker, a task would otherwise inherit the context variables of its submitter.
        self._context = copy_context()
        self._jobs: set[Job] = set()
        self._idle: asyncio.Event | None = None
        self.is_closed = False

    def start(self, work: Coroutine[Any, Any, None], name: str | None = None) -> Job:
        """Start a job that runs a coroutine."""
        guarded = cast("Coroutine[Any, Any, None]", _GuardedCoroutine(work))
        # This is a microsecond faster than uvloop's `create_task`.
        job = asyncio.Task(guarded, loop=self.loop, name=name, context=self._context.copy())
        self._jobs.add(job)
        job.add_done_callback(self._finished)
        return job

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the next iteration of the event loop, unless the group has been closed by then."""
        self.loop.call_soon(self._call, function, context=self._context)

    async def wait_idle(self, seconds: float) -> None:
        """Wait up to `seconds` for all jobs to finish."""
        if self._jobs:
            self._idle = asyncio.Event()
            with anyio.move_on_after(seconds):
                await self._idle.wait()

    async def close(self, seconds: float) -> None:
        """Cancel all jobs, and wait up to `seconds` for them to finish."""
        self.is_closed = True
        until = self.loop.time() + seconds
        while self._jobs and (rest_s := until - self.loop.time()) > 0:
            for job in self._jobs:
                job.cancel()
            await asyncio.wait(self._jobs, timeout=min(rest_s, CANCEL_RETRY_S))

    def _call(self, function: Callable[[], object]) -> None:
        if self.is_closed:
            return
        try:
            function()
        except Exception as error:
            self._failed(error)

    def _finished(self, job: Job) -> None:
        self._jobs.discard(job)
        collector.check()
        if not job.cancelled() and isinstance(error := job.exception(), Exception) and not self.is_closed:
            self._failed(error)
        if self._idle is not None and not self._jobs:
            self._idle.set()


class TimeLimits:
    """A timer that cancels jobs when they exceed their time limits.

    When the earliest deadline passes, the timer checks all running jobs. There are few of them, so this is cheaper than
    one timer per job, and finished jobs leave no cancelled timers in the event loop.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadlines: dict[asyncio.Task[Any], float] = {}
        self._expired: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._check_at = math.inf  # uvloop's timer handles do not always provide `when()`.

    def start(self, job: asyncio.Task[Any], seconds: float) -> None:
        """Cancel a job after `seconds`, and then repeatedly until `remove` is called."""
        deadline = self._deadlines[job] = self._loop.time() + seconds
        if deadline < self._check_at:
            self._schedule_check(deadline)

    def is_expired(self, job: asyncio.Task[Any]) -> bool:
        """Return whether a job was cancelled because it exceeded its time limit."""
        return job in self._expired

    def remove(self, job: asyncio.Task[Any]) -> None:
        """Stop enforcing a job's time limit."""
        self._deadlines.pop(job, None)
        self._expired.discard(job)

    def cancel(self, job: asyncio.Task[Any]) -> None:
        """Cancel a job now. If it has a time limit, cancel it repeatedly until `remove` is called."""
        job.cancel()
        if job in self._deadlines:
            self.start(job, CANCEL_RETRY_S)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _schedule_check(self, deadline: float) -> None:
        self.close()
        self._check_at = deadline
        self._timer = self._loop.call_at(deadline, self._check_deadlines)

    def _check_deadlines(self) -> None:
        self._check_at, now = math.inf, self._loop.time()
        for job, deadline in self._deadlines.items():
            if deadline <= now:
                self._expired.add(job)
                self._deadlines[job] = now + CANCEL_RETRY_S
                job.cancel()
        if self._deadlines:
            self._schedule_check(min(self._deadlines.values()))
