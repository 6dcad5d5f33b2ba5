"""A task's place in its executor, which it releases while it waits for the result of another task.

Otherwise four tasks that each wait for another one could use all places of a tier, and none of the other four could
start. The place is in a context variable, so that threads and asyncio tasks of a task have it, too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, TypeVar

import anyio

from fogactors.bridge import LoopCall
from fogactors.errors import TaskError
from fogactors.tasks.process import is_worker_process

if TYPE_CHECKING:
    from fogactors.tasks.executor.settle import HeldTask


T = TypeVar("T")

current: Final[ContextVar[TaskSlot | None]] = ContextVar("fogactors place", default=None)
"""The place of the current task; `None` outside of any task."""


class TaskSlot:
    """The place of one running task.

    Args:
        held: the task.
        leave: releases its place, or its request for one. Called in the executor's loop, as is `take`.
        take: asks for a place. The event is set when the task has one, or has released it again.
        loop: the executor's event loop.

    Attributes:
        is_over: whether the task has ended. Work that it has left running has no place to release.
    """

    __slots__ = ("_held", "_leave", "_loop", "_take", "_waits", "is_over")

    def __init__(
        self,
        held: HeldTask,
        leave: Callable[[HeldTask], None],
        take: Callable[[HeldTask], anyio.Event],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._held = held
        self._leave = leave
        self._take = take
        self._loop = loop
        self._waits = 0
        self.is_over = False

    async def released_during(self, wait: Callable[[], Awaitable[T]]) -> T:
        """Release the place while `wait` runs, and return its result. Several waits may run at the same time.

        An error of `wait`, such as a timeout, is raised at once, without a place: the task that it waited for may still
        use it. The task gets a place again as soon as one is free.
        """
        is_here = asyncio.get_running_loop() is self._loop  # otherwise this is a thread that uses the blocking classes
        call: Callable[[Callable[[], object]], object] = _call if is_here else self._loop.call_soon_threadsafe
        call(self._enter_wait)
        try:
            found = await wait()
        except BaseException:
            call(self._exit_wait)
            raise
        await (self._reacquire() if is_here else LoopCall(self._loop, self._reacquire).wait())
        return found

    def _enter_wait(self) -> None:
        self._waits += 1
        if self._waits == 1 and not self.is_over:
            self._leave(self._held)

    def _exit_wait(self) -> anyio.Event | None:
        self._waits -= 1
        return None if self._waits or self.is_over else self._take(self._held)

    async def _reacquire(self) -> None:
        if (ready := self._exit_wait()) is not None:
            await ready.wait()


def _call(function: Callable[[], object]) -> object:
    return function()


async def waiting(wait: Callable[[], Awaitable[T]]) -> T:
    """Wait for another task. A task that does so releases its place in the executor meanwhile.

    Raises:
        TaskError: at once in a worker process, which cannot release its place.
    """
    if is_worker_process():
        raise TaskError(
            "a worker process cannot wait for a task, because both may need the same place; define the task that waits "
            "without process=True, and start the work of a script under `if __name__ == '__main__'`"
        )
    slot = current.get()
    return await (wait() if slot is None else slot.released_during(wait))
