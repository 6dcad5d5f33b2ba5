"""The state of schedules.

A client reads a schedule, computes its next state, and writes it back unless another client has changed it
(compare-and-swap). `fogactors.tasks.schedules` has the rules.

| key in Redis | type | content |
|---|---|---|
| `fog:schedule:state:<service>/<name>` | hash | `revision`, and as `body` the JSON of a `Schedule` |
| `fog:schedule:wake:<service>` | sorted set | the ids of its schedules, by `Schedule.wake` |
| `fog:schedule:ids` | sorted set | all ids, in alphabetical order |
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Raw, Struct

from fogactors.messages import UTC, Priority, TaskState
from fogactors.store.transport import LuaScript, Operations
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


class ScheduleRun(Struct, frozen=True, kw_only=True):
    """One run of a schedule.

    Attributes:
        task_id: the id of its task.
        due: its due time.
        submitted: when a worker last started to publish it, or found its queue paused.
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
        revision: a random string that changes with each write.
        wake: when a worker must process it next.
        declared: when a worker last confirmed that its code or settings have this definition; `None` for a schedule
            that was added at run time.
        next_due: the first due time that no worker has claimed. It never expires, so no catch-up repeats a run.
        requested: when an extra run was requested, until it starts.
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
    last: ScheduleRun | None = None
    missed: int = 0
    skipped: int = 0
    error: str = ""


def service_of(schedule_id: str) -> str:
    """Return the name of the service that a schedule belongs to."""
    return schedule_id.partition("/")[0]


_STATE: Final = "fog:schedule:state:"
_WAKE: Final = "fog:schedule:wake:"
_IDS: Final = "fog:schedule:ids"

_GET: Final = LuaScript("return redis.call('HGET', KEYS[1], 'body')")

_UPCOMING: Final = LuaScript(
    "return redis.call('ZRANGE', KEYS[1], '-inf', ARGV[1], 'BYSCORE', 'LIMIT', 0, ARGV[2], 'WITHSCORES')"
)

_PAGE: Final = LuaScript("return redis.call('ZRANGE', KEYS[1], '(' .. ARGV[1], '+', 'BYLEX', 'LIMIT', 0, ARGV[2])")

_SWAP: Final = LuaScript("""
-- KEYS: state, wake, ids. ARGV: id, old revision, new revision (empty: delete), body, wake. Returns 0 after another
-- client's write. The new revision is accepted, too, because the script runs again when its reply was lost.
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
""")


class ScheduleStore(Operations):
    """The schedules of all services."""

    async def get(self, schedule_id: str) -> Schedule | None:
        """Return a schedule, if it exists. Raises `WireError` if it cannot be read."""
        body = await self.transport.run("read a schedule", _GET, [_STATE + schedule_id], [])
        return decode(body, Schedule) if body else None

    async def swap(self, schedule_id: str, revision: str, new: Schedule | None) -> bool:
        """Replace a schedule if it still has this revision, and return whether it is `new` now. Idempotent.

        An empty revision creates the schedule, and `None` deletes it.
        """
        keys = [_STATE + schedule_id, _WAKE + service_of(schedule_id), _IDS]
        content = [""] if new is None else [new.revision, encode(new), new.wake.timestamp()]
        return bool(await self.transport.run("write a schedule", _SWAP, keys, [schedule_id, revision, *content]))

    async def upcoming(self, service: str, until: float, limit: int) -> list[tuple[float, str]]:
        """Return `wake` and the id of a service's schedules, the earliest first, up to `until`. Both are Unix times."""
        found = await self.transport.run("read the due schedules", _UPCOMING, [_WAKE + service], [until, limit])
        return [(float(wake), each.decode()) for each, wake in zip(found[::2], found[1::2], strict=True)]

    async def ids(self, after: str, limit: int) -> list[str]:
        """Return the ids that follow `after`, in alphabetical order."""
        return [each.decode() for each in await self.transport.run("list the schedules", _PAGE, [_IDS], [after, limit])]
