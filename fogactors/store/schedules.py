"""The schedules in the store: their data, the protocol, and its implementations in memory and on Redis.

The store knows no rules. A client reads a schedule, computes its next state, and writes it back if nobody else has
written meanwhile (compare-and-swap). `fogactors.tasks.schedules` has the rules.

| key in Redis | type | content |
|---|---|---|
| `fog:schedule:state:<service>/<name>` | hash | `revision`, and as `body` the JSON of a `Schedule` |
| `fog:schedule:wake:<service>` | sorted set | the ids of its schedules, by `Schedule.wake` |
| `fog:schedule:ids` | sorted set | all ids, in alphabetical order |
"""

from __future__ import annotations

import heapq
from collections.abc import Awaitable, Callable
from typing import Any, Final, Literal, Protocol

from msgspec import Raw, Struct

from fogactors.journal import Journal
from fogactors.messages import UTC, Priority, TaskState
from fogactors.wire.codec import decode, encode

Missed = Literal["once", "all", "skip"]
Overlap = Literal["skip", "queue", "allow", "replace"]


class Timing(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The due times of a schedule, and its policies. It has either `cron` or `every_s`; `Service.every` describes the
    other fields."""

    cron: str = ""
    every_s: int = 0
    tz: str = "UTC"
    overlap: Overlap = "skip"
    missed: Missed = "once"
    missed_within_s: float = 86_400.0
    missed_max: int = 100


class Template(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The task of each run, as the arguments of `Submitter.submit_raw`."""

    name: str
    args: Raw = Raw(b"{}")
    priority: Priority = "normal"
    tier: str | None = None
    cpu: float | None = None
    memory_mb: int | None = None
    max_attempts: int = 1
    time_limit: float | None = None
    deadline_s: float | None = None


class Definition(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The part of a schedule that its author decides. `retry_s`: the longest delay before a retry, in seconds."""

    timing: Timing
    task: Template
    retry_s: float = 0.0


class Run(Struct, frozen=True, kw_only=True):
    """One run of a schedule.

    Attributes:
        task_id: the id of its task.
        due: its due time.
        submitted: when a worker last began to publish it, or found its queue paused.
        state: `unfinished` until its task has a result; `unknown` if there was none for too long.
    """

    task_id: str
    due: UTC
    submitted: UTC
    state: TaskState | Literal["unfinished", "unknown"] = "unfinished"


class Schedule(Struct, kw_only=True, omit_defaults=True):
    """A schedule with its state. All times are by the store's clock.

    Attributes:
        id: `<service>/<name>`.
        revision: a random text that changes with each write.
        wake: when a worker must look at it next.
        declared: when a worker last confirmed that its code or settings have this definition; `None` for a schedule
            that was added at run time.
        next_due: the first due time that no worker has claimed. It never expires, so no catch-up repeats a run.
        requested: when somebody asked for an extra run that has not begun.
        waiting: claimed due times that wait for the end of the last run.
        outbox: claimed due times whose tasks the broker has not confirmed.
        replaced: the task to cancel before the outbox is published.
        last: the latest run.
        missed: how many due times had no run because no worker could submit one in time.
        skipped: how many had none because an earlier run was unfinished.
        error: why the outbox could not be published.
    """

    id: str
    revision: str = ""
    wake: UTC
    definition: Definition
    declared: UTC | None = None
    is_paused: bool = False
    next_due: UTC
    requested: UTC | None = None
    waiting: tuple[UTC, ...] = ()
    outbox: tuple[UTC, ...] = ()
    replaced: str = ""
    last: Run | None = None
    missed: int = 0
    skipped: int = 0
    error: str = ""


class ScheduleStore(Protocol):
    """The schedules of all services. All methods raise `StoreError`."""

    async def get(self, schedule_id: str) -> Schedule | None:
        """Return a schedule, if it exists. Raises `WireError` if it cannot be read."""
        ...

    async def swap(self, schedule_id: str, revision: str, new: Schedule | None) -> bool:
        """Replace a schedule if it still has this revision, and return whether it is `new` now. Idempotent.

        An empty revision creates the schedule, and `None` deletes it.
        """
        ...

    async def upcoming(self, service: str, until: float, limit: int) -> list[tuple[float, str]]:
        """Return `wake` and the id of a service's schedules, the earliest first, up to `until`. Both are Unix times."""
        ...

    async def ids(self, after: str, limit: int) -> list[str]:
        """Return the ids that follow `after`, in alphabetical order."""
        ...


def service_of(schedule_id: str) -> str:
    """Return the name of the service that a schedule belongs to."""
    return schedule_id.partition("/")[0]


# -- in memory


class ScheduleTable:
    """The schedules that all clients of a `Keyspace` share."""

    def __init__(self) -> None:
        self.bodies: dict[str, bytes] = {}
        self.wakes: dict[str, dict[str, float]] = {}
        """By service and id."""
        self._journal: Journal | None = None

    def keep(self, journal: Journal) -> None:
        """Restore the schedules of the last process, and save them from now on."""
        for _, body in journal.entries.pop("schedule", {}).values():
            self.put(decode(body, Schedule))
        self._journal = journal

    def get(self, schedule_id: str) -> Schedule | None:
        body = self.bodies.get(schedule_id)
        return None if body is None else decode(body, Schedule)

    def put(self, schedule: Schedule) -> None:
        body = self.bodies[schedule.id] = encode(schedule)
        self.wakes.setdefault(service_of(schedule.id), {})[schedule.id] = schedule.wake.timestamp()
        if self._journal is not None:
            self._journal.put("schedule", schedule.id, body)

    def delete(self, schedule_id: str) -> None:
        self.bodies.pop(schedule_id, None)
        self.wakes.get(service_of(schedule_id), {}).pop(schedule_id, None)
        if self._journal is not None:
            self._journal.drop("schedule", schedule_id)


class MemorySchedules:
    """One client's access to the `ScheduleTable`. Implements `ScheduleStore`."""

    def __init__(
        self, table: ScheduleTable, reach: Callable[..., Awaitable[object]], saved: Callable[[], Awaitable[None]]
    ) -> None:
        self._table = table
        self._reach = reach
        self._saved = saved

    async def get(self, schedule_id: str) -> Schedule | None:
        await self._reach()
        return self._table.get(schedule_id)

    async def swap(self, schedule_id: str, revision: str, new: Schedule | None) -> bool:
        await self._reach(storing=new is not None)
        known = self._table.get(schedule_id)
        if (known.revision if known else "") not in (revision, new.revision if new else ""):
            return False
        if new is None:
            self._table.delete(schedule_id)
        else:
            self._table.put(new)
        await self._saved()
        return True

    async def upcoming(self, service: str, until: float, limit: int) -> list[tuple[float, str]]:
        await self._reach()
        wakes = self._table.wakes.get(service, {})
        return heapq.nsmallest(limit, ((wake, each) for each, wake in wakes.items() if wake <= until))

    async def ids(self, after: str, limit: int) -> list[str]:
        await self._reach()
        return heapq.nsmallest(limit, (each for each in self._table.bodies if each > after))


# -- on Redis

_STATE: Final = "fog:schedule:state:"
_WAKE: Final = "fog:schedule:wake:"
_IDS: Final = "fog:schedule:ids"

_GET: Final = "return redis.call('HGET', KEYS[1], 'body')"
_UPCOMING: Final = "return redis.call('ZRANGE', KEYS[1], '-inf', ARGV[1], 'BYSCORE', 'LIMIT', 0, ARGV[2], 'WITHSCORES')"
_PAGE: Final = "return redis.call('ZRANGE', KEYS[1], '(' .. ARGV[1], '+', 'BYLEX', 'LIMIT', 0, ARGV[2])"
_SWAP: Final = """
-- KEYS: state, wake, ids. ARGV: id, old revision, new revision (empty: delete), body, wake. Returns 0 after another
-- client's write. The new revision is accepted, too, because the script runs again when its answer was lost.
local known = redis.call('HGET', KEYS[1], 'revision') or ''
if known ~= ARGV[2] and known ~= ARGV[3] then return 0 end
if ARGV[3] == '' then
  redis.call('DEL', KEYS[1])
  redis.call('ZREM', KEYS[2], ARGV[1])
  redis.call('ZREM', KEYS[3], ARGV[1])
else
  redis.call('HSET', KEYS[1], 'revision', ARGV[3], 'body', ARGV[4])
  redis.call('ZADD', KEYS[2], ARGV[5], ARGV[1])
  redis.call('ZADD', KEYS[3], 0, ARGV[1])
end
return 1
"""


class RedisSchedules:
    """Implements `ScheduleStore`.

    Args:
        run: runs a script. It takes a description for errors, the script, its keys and its arguments.
    """

    def __init__(self, run: Callable[[str, str, list[str], list[Any]], Awaitable[Any]]) -> None:
        self._run = run

    async def get(self, schedule_id: str) -> Schedule | None:
        body = await self._run("read a schedule", _GET, [_STATE + schedule_id], [])
        return decode(body, Schedule) if body else None

    async def swap(self, schedule_id: str, revision: str, new: Schedule | None) -> bool:
        keys = [_STATE + schedule_id, _WAKE + service_of(schedule_id), _IDS]
        content = [""] if new is None else [new.revision, encode(new), new.wake.timestamp()]
        return bool(await self._run("write a schedule", _SWAP, keys, [schedule_id, revision, *content]))

    async def upcoming(self, service: str, until: float, limit: int) -> list[tuple[float, str]]:
        found = await self._run("read the due schedules", _UPCOMING, [_WAKE + service], [until, limit])
        return [(float(wake), each.decode()) for each, wake in zip(found[::2], found[1::2], strict=True)]

    async def ids(self, after: str, limit: int) -> list[str]:
        return [each.decode() for each in await self._run("list the schedules", _PAGE, [_IDS], [after, limit])]
