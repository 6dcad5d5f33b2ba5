"""List and change schedules. This needs only the store: no broker, and none of the application's code."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterable
from copy import copy
from datetime import datetime
from typing import Final, TypeVar

from msgspec import Raw, Struct

from fogactors.errors import ScheduleError, StoreUnavailable, WireError
from fogactors.store import Store
from fogactors.store.schedules import Definition, Schedule, ScheduleRun
from fogactors.tasks.schedules.rules import DECLARATION, define, run_id, wake_time
from fogactors.tasks.schedules.timing import describe, next_due

S = TypeVar("S", bound=Schedule | None)

PAGE: Final = 1000
"""Ids in one answer of the store."""
MAX_ATTEMPTS: Final = 50
"""How often a change is computed again because another client has written first."""


class ScheduleStatus(Struct, frozen=True, kw_only=True):
    """A schedule as people see it.

    Attributes:
        id: `<service>/<name>`.
        task: the name of its task.
        args: the task's arguments, as a JSON object.
        when: its cron line and time zone, or its interval, in words.
        is_declared: whether it comes from code or settings, and was not added at run time.
        next_run: the next due time; `None` while paused. It is in the past while no worker submits runs.
        last_run: the latest run, if there was one.
        waiting: runs that wait for the end of the last one, or for a worker.
        missed: due times that had no run because no worker could submit one in time.
        skipped: due times that had no run because an earlier one was unfinished.
        error: why its runs cannot be submitted; usually empty.
    """

    id: str
    task: str = ""
    args: Raw = Raw(b"{}")
    when: str = ""
    is_declared: bool = False
    is_paused: bool = False
    next_run: datetime | None = None
    last_run: ScheduleRun | None = None
    waiting: int = 0
    missed: int = 0
    skipped: int = 0
    error: str

    @classmethod
    def of(cls, schedule: Schedule) -> ScheduleStatus:
        """Return the status of a stored schedule."""
        return cls(
            id=schedule.id,
            task=schedule.definition.task.name,
            args=schedule.definition.task.args,
            when=describe(schedule.definition.timing),
            is_declared=schedule.declared is not None,
            is_paused=schedule.is_paused,
            next_run=None if schedule.is_paused else schedule.next_due,
            last_run=schedule.last,
            waiting=len(schedule.waiting) + (schedule.requested is not None),
            missed=schedule.missed,
            skipped=schedule.skipped,
            error=schedule.error,
        )


class ScheduleClient:
    """A client for the schedules of all services. All methods raise `StoreError`.

    Args:
        store: the store.
        now: returns the time of day; by default that of the store.
    """

    def __init__(self, store: Store, now: Callable[[], datetime] | None = None) -> None:
        self._store = store
        self._now = now or store.clock.now

    async def ids(self, service: str = "") -> list[str]:
        """Return the ids of the schedules of one service, by default of all, sorted."""
        store, found = self._store.schedules, list[str]()
        after = prefix = f"{service}/" if service else ""
        while ids := [each for each in await store.ids(after, PAGE) if each.startswith(prefix)]:
            found += ids
            after = ids[-1]
        return found

    async def get(self, ids: Iterable[str]) -> list[ScheduleStatus]:
        """Return those of these schedules that exist. One that cannot be read has only `id` and `error`."""
        found: list[ScheduleStatus] = []
        for each in ids:
            try:
                if schedule := await self._store.schedules.get(each):
                    found.append(ScheduleStatus.of(schedule))
            except WireError as error:
                text = f"its record cannot be read ({error}); upgrade fogactors if a newer version wrote it"
                found.append(ScheduleStatus(id=each, error=text))
        return found

    async def list(self, service: str = "") -> list[ScheduleStatus]:
        """Return the schedules of one service, by default of all, sorted by id."""
        return await self.get(await self.ids(service))

    async def run(self, schedule_id: str) -> str:
        """Ask for an extra run, also of a paused schedule, and return the id of its task.

        A worker submits it within a second. It waits for an unfinished run, unless overlaps are allowed. While it
        waits, further calls return the same id.

        Raises:
            ScheduleError: there is no such schedule.
        """
        due = await self.now()
        due = due.replace(microsecond=due.microsecond or 1)  # so that no regular run has its id

        def request(schedule: Schedule, now: datetime) -> None:
            if schedule.last is None or schedule.last.due != due:  # otherwise only the store's answer was lost
                schedule.requested = schedule.requested or due

        return run_id(schedule_id, (await self._edit(schedule_id, request)).requested or due)

    async def pause(self, schedule_id: str) -> ScheduleStatus:
        """Submit no more runs until `resume`. An unfinished run goes on. Raises `ScheduleError` as `run` does."""

        def pause(schedule: Schedule, now: datetime) -> None:
            schedule.is_paused = True

        return ScheduleStatus.of(await self._edit(schedule_id, pause))

    async def resume(self, schedule_id: str) -> ScheduleStatus:
        """End a pause. Its due times get no runs. Raises `ScheduleError` as `run` does."""

        def resume(schedule: Schedule, now: datetime) -> None:
            if schedule.is_paused:
                schedule.is_paused = False
                schedule.next_due = next_due(schedule.definition.timing, now)

        return ScheduleStatus.of(await self._edit(schedule_id, resume))

    async def add(self, schedule_id: str, definition: Definition) -> None:
        """Add a schedule, or change its definition. Raises `ScheduleError` for one that workers declare."""

        async def add(schedule: Schedule | None, now: datetime) -> Schedule:
            _check_undeclared(schedule, now)
            added = define(schedule, schedule_id, definition, now)
            added.declared = None
            return added

        await self.update(schedule_id, add)

    async def remove(self, schedule_id: str) -> bool:
        """Remove a schedule, and return whether it existed. Raises `ScheduleError` for one that workers declare."""
        existed = False

        async def remove(schedule: Schedule | None, now: datetime) -> None:
            nonlocal existed
            existed = schedule is not None
            _check_undeclared(schedule, now)

        await self.update(schedule_id, remove)
        return existed

    async def now(self) -> datetime:
        """Return the store's time. This machine's own clock may be wrong by years."""
        if not self._store.clock.is_shared:
            await self._store.read_clock()
        return self._now()

    async def update(self, schedule_id: str, change: Callable[[Schedule | None, datetime], Awaitable[S]]) -> S:
        """Change a schedule atomically, and return it.

        Args:
            schedule_id: the schedule.
            change: takes a copy of it and the time, and returns its next state; `None` stands for no schedule. It is
                called again if another client has written first.
        """
        for _ in range(MAX_ATTEMPTS):
            old, now = await self._store.schedules.get(schedule_id), await self.now()
            new = await change(copy(old), now)
            if new == old:
                return new
            if new is not None:
                new.revision, new.wake = secrets.token_hex(8), wake_time(new, now)
            if await self._store.schedules.swap(schedule_id, old.revision if old else "", new):
                return new
        raise StoreUnavailable(f"cannot change schedule {schedule_id}: others keep changing it; try again")

    async def _edit(self, schedule_id: str, edit: Callable[[Schedule, datetime], None]) -> Schedule:
        async def change(schedule: Schedule | None, now: datetime) -> Schedule:
            if schedule is None:
                raise no_schedule(schedule_id)
            edit(schedule, now)
            return schedule

        return await self.update(schedule_id, change)


def no_schedule(schedule_id: str) -> ScheduleError:
    """Return the error for an id that no schedule has."""
    return ScheduleError(f"there is no schedule {schedule_id!r}; `fogactors schedule list` shows their names")


def _check_undeclared(schedule: Schedule | None, now: datetime) -> None:
    if schedule is not None and schedule.declared is not None and now < schedule.declared + DECLARATION:
        raise ScheduleError(f"schedule {schedule.id} is in the code or settings of a worker; change it there")
