"""Decide when a task that waits leaves its worker.

In an async task, a pending wait never returns. The task is suspended once it is blocked on such a wait and none of its
steps is running, so that concurrent waits can all start, and the first to finish can win a race.
"""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, Never

from fogactors.tasks.define.retry import Suspend

SETTLING_TURNS: Final = 16
"""The number of event loop iterations in which a finished wait must reach the code that awaits it."""
RECHECK_S: Final = 0.05
"""The interval at which a task with a pending wait is checked while it awaits something else, in seconds."""
POLL_S: Final = 1.0
"""The interval at which a pending wait looks for its value while its task keeps running, in seconds."""
NOTED_WAITS: Final = 3


class Pending(NamedTuple):
    """A wait that has not finished. It must be checked again within `delay_s` seconds."""

    delay_s: float
    note: str


class AsyncAttempt(NamedTuple):
    """The asyncio task that runs a task's function, and the function that cancels it in order to suspend the task."""

    job: asyncio.Task[Any]
    suspend: Callable[[Pending], None]


current_attempt: Final[ContextVar[AsyncAttempt | None]] = ContextVar("fogactors async attempt", default=None)


class Suspender:
    """The running steps and the pending waits of one attempt."""

    def __init__(self) -> None:
        self._running = 0
        self._pending: dict[asyncio.Future[Never], tuple[float, str]] = {}
        """The due time and the note of each pending wait."""
        self._suspension: Pending | None = None
        self._timer: asyncio.Handle | None = None
        self._attempt: AsyncAttempt

    @contextmanager
    def running(self) -> Generator[None]:
        """Delay the suspension until a step has finished. Cleanup code must not run a step during a suspension."""
        if self._suspension is not None:
            raise Suspend(*self._suspension)
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1
            if self._pending:
                self._check_soon(next(iter(self._pending)).get_loop())

    def unwind(self, pending: Pending) -> Never:
        """Suspend a synchronous task."""
        self._suspension = pending
        raise Suspend(*pending)

    async def block(self, pending: Pending) -> None:
        """Block until the task is suspended, or return if the wait becomes due while the task is still running."""
        attempt = current_attempt.get()
        if attempt is None:
            self.unwind(pending)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Never] = loop.create_future()
        self._attempt = attempt
        self._pending[future] = (loop.time() + pending.delay_s, pending.note)
        self._check_soon(loop)

        def abandon(_: object) -> None:
            future.cancel()

        attempt.job.add_done_callback(abandon)
        try:
            async with asyncio.timeout(min(pending.delay_s, POLL_S)):
                await future
        except TimeoutError:
            pass
        finally:
            attempt.job.remove_done_callback(abandon)
            del self._pending[future]

    def _check_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.call_soon_threadsafe(self._check, SETTLING_TURNS)

    def _check(self, turns: int) -> None:
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        if self._running or not self._pending or self._suspension is not None:
            return
        if turns:
            self._timer = loop.call_soon(self._check, turns - 1)
        elif not any(
            _blocks(asyncio.capture_call_graph(future, limit=0), self._attempt.job) for future in self._pending
        ):
            self._timer = loop.call_later(RECHECK_S, self._check, SETTLING_TURNS)
        else:
            waits = sorted(self._pending.values())
            notes = [note for _, note in waits[:NOTED_WAITS]]
            if len(waits) > NOTED_WAITS:
                notes.append(f"{len(waits) - NOTED_WAITS} more")
            self._suspension = Pending(max(0.0, waits[0][0] - loop.time()), "; ".join(notes))
            self._attempt.suspend(self._suspension)


def _blocks(graph: asyncio.FutureCallGraph | None, job: asyncio.Task[Any]) -> bool:
    """Return whether a job awaits the future of a call graph, directly or through other tasks."""
    return graph is not None and (graph.future is job or any(_blocks(parent, job) for parent in graph.awaited_by))
