"""The asyncio tasks of an executor: its attempts, and what settles their deliveries.

They are plain asyncio tasks with one timer for all time limits. In a task group of anyio, with a cancel scope of its
own, a short task would cost several times what it takes to run it.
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
"""A function may catch a cancellation and go on. Then it is cancelled again after this time."""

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
            del error  # It forms a reference cycle with this frame.

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        return self._coroutine.__await__()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)  # anyio and debuggers read `cr_frame` and similar attributes.


class Jobs:
    """A group of asyncio tasks.

    Args:
        failed: gets the exception of a job. No other job is affected.

    Attributes:
        is_closed: whether all jobs were cancelled for good.
    """

    def __init__(self, failed: Callable[[Exception], None]) -> None:
        self._failed = failed
        self.loop = asyncio.get_running_loop()
        # A task must not inherit the context variables of whoever published it, as it would on the embedded broker.
        self._context = copy_context()
        self._jobs: set[Job] = set()
        self._idle: asyncio.Event | None = None
        self.is_closed = False

    def start(self, work: Coroutine[Any, Any, None], name: str | None = None) -> Job:
        """Run a coroutine beside the others."""
        guarded = cast("Coroutine[Any, Any, None]", _GuardedCoroutine(work))
        # `create_task` of uvloop takes a microsecond more.
        job = asyncio.Task(guarded, loop=self.loop, name=name, context=self._context.copy())
        self._jobs.add(job)
        job.add_done_callback(self._finished)
        return job

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the next turn of the event loop, unless the group is closed by then."""
        self.loop.call_soon(self._call, function, context=self._context)

    async def wait_idle(self, seconds: float) -> None:
        """Wait until no job is left, at most for `seconds`."""
        if self._jobs:
            self._idle = asyncio.Event()
            with anyio.move_on_after(seconds):
                await self._idle.wait()

    async def close(self, seconds: float) -> None:
        """Cancel all jobs, and wait until they have ended, at most for `seconds`."""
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
    """Cancels jobs that run too long.

    One timer looks through all that run when the first limit is over. There are never more of them than places, so this
    is cheaper than a timer for each, and nothing that has ended stays.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadlines: dict[asyncio.Task[Any], float] = {}
        self._expired: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._check_at = math.inf  # uvloop's timers do not always know it

    def start(self, job: asyncio.Task[Any], seconds: float) -> None:
        """Cancel a job after `seconds`, and then again and again until `deadline`."""
        deadline = self._deadlines[job] = self._loop.time() + seconds
        if deadline < self._check_at:
            self._schedule_check(deadline)

    def is_expired(self, job: asyncio.Task[Any]) -> bool:
        """Return whether a job was cancelled for its time limit."""
        return job in self._expired

    def remove(self, job: asyncio.Task[Any]) -> None:
        """Forget a job whose work has ended."""
        self._deadlines.pop(job, None)
        self._expired.discard(job)

    def cancel(self, job: asyncio.Task[Any]) -> None:
        """Cancel a job now. One that has a time limit is cancelled again until `deadline`."""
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
