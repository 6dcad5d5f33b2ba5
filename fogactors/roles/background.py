"""Supervise a service's background jobs, which are long-running coroutines or supervision trees.

Each job has a dedicated root supervisor. The job therefore does not restart with a broker link, its failures do not
count toward other restart limits, and a slow start or stop does not delay other jobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import anyio

from fogactors.core import (
    Actor,
    ActorSystem,
    Backoff,
    ChildSpec,
    Exit,
    Intensity,
    StopRequested,
    SupervisorSpec,
)
from fogactors.core.scopes import move_on_when
from fogactors.errors import ActorDead

OUTBOX_JOB: Final = "outbox-"
"""The prefix of the names of the jobs that sweep and monitor a database outbox."""
_PREFIX: Final = "background-"
_ALWAYS_PAUSE: Final = Intensity(max_restarts=0, period_s=30.0)
"""A restart limit that delays every restart. The backoff is reset once a job has run for the whole period."""


class CoroutineActor(Actor[Any]):
    """An actor that runs a coroutine function, and cancels it when the actor is asked to stop.

    The function runs in a plain asyncio task, because an anyio scope would also cancel every `await` in its cleanup.
    """

    def __init__(self, function: Callable[[], Awaitable[object]]) -> None:
        self._function = function
        self._error: BaseException | None = None

    async def on_start(self) -> None:
        self._task = asyncio.create_task(self._call(), name=self.ctx.path)

    async def run(self) -> None:
        async with move_on_when(self.ctx.wait_stop):
            await asyncio.wait([self._task])
        if self._task.cancel():
            await asyncio.wait([self._task])  # The supervisor kills this actor after `shutdown_s`.
            if self._error is None or isinstance(self._error, asyncio.CancelledError):
                raise StopRequested
        if self._error is not None:
            raise self._error

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        if self._task.cancel():  # The actor was killed, so interrupt the function's cleanup.
            await asyncio.wait([self._task])

    async def _call(self) -> None:
        try:
            await self._function()
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # A `SystemExit` that escaped from this task would stop the event loop.
            self._error = error


def job_of(path: str) -> str:
    """Return the name of the job that an actor belongs to, or an empty string."""
    if not path.startswith(_PREFIX):
        return ""
    return path.removeprefix(_PREFIX).partition("/")[0]


def tree(name: str, job: ChildSpec | SupervisorSpec, backoff: Backoff) -> SupervisorSpec:
    """Return the root supervisor of a job. It retries indefinitely, even if the job has never started."""
    return SupervisorSpec(
        id=_PREFIX + name,
        children=(job,),
        intensity=_ALWAYS_PAUSE,
        exceeded="pause",
        backoff=backoff,
        background_start=True,
    )


async def stop_all(system: ActorSystem) -> None:
    """Stop the background jobs of all services concurrently."""

    async def stop(path: str) -> None:
        with suppress(ActorDead):  # Another caller has just stopped the job.
            await system.stop(system.ref(path))

    async with anyio.create_task_group() as stops:
        for root in system.tree():
            if root.id.startswith(_PREFIX):
                stops.start_soon(stop, root.path)
