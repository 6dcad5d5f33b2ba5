"""Storage for schedule state.

A client reads a schedule and computes its next state. The new state is written only if no other client has changed the
schedule in the meantime (compare-and-swap). The scheduling rules are in `fogactors.features.schedules.rules`.

| Key | Type | Content |
|---|---|---|
| `fog:schedule:state:<service>/<name>` | hash | `revision`, the time of a `claim`, and the JSON in `body` |
| `fog:schedule:wake:<service>` | sorted set | The service's schedule IDs, scored by `wake` in steady time |
| `fog:schedule:ids` | sorted set | All schedule IDs, in alphabetical order |
| `fog:schedule:failing` | sorted set | The IDs of the schedules for which `Schedule.is_failing` is true |
| `fog:attempt:threads:<task id>` | set | The stuck threads of a run, which keep it unfinished even if it has a result |

Workers sleep until the earliest wake time. A client that sets an earlier wake time notifies them on the channel
`fog:schedule:wake:<service>`.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import batched
from typing import Final, Literal

from msgspec import Raw, Struct

from fogactors.errors import WireError
from fogactors.store.client import FeatureStore
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import ttl_ms
from fogactors.wire.access import RedisGrants
from fogactors.wire.codec import decode, encode
from fogactors.wire.messages import UTC, Priority, TaskState

Missed = Literal["once", "all", "skip"]
Overlap = Literal["skip", "queue", "allow", "replace"]

LONGEST_S: Final = 366 * 86_400
"""The longest interval of a schedule, in seconds."""


class Timing(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings that determine when a schedule runs.

    Exactly one of `cron` and `every_s` is set. See `Service.every` for the other fields.
    """

    cron: str = ""
    every_s: int = 0
    tz: str = "UTC"
    overlap: Overlap = "skip"
    missed: Missed = "once"
    missed_within_s: float = float(LONGEST_S)
    missed_max: int = 100


class ScheduledTask(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The task to submit for each run. The fields are arguments of `Submitter.submit_raw`."""

    name: str
    args: Raw = Raw(b"{}")
    priority: Priority = "normal"
    tier: str | None = None
    cpu: float | None = None
    memory_mb: int | None = None
    max_attempts: int = 1
    time_limit: float | None = None
    result_ttl: float | None = None
    deadline_s: float | None = None
    discard_expired: bool = False
    offload: bool = False
    repeatable: bool = False
    unset: int = 0


class Definition(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The user-defined part of a schedule. `retry_s` is the maximum delay before a retry, in seconds."""

    timing: Timing
    task: ScheduledTask
    retry_s: float = 0.0


class ScheduleRun(Struct, frozen=True, kw_only=True):
    """One run of a schedule.

    Attributes:
        task_id: The ID of the run's task.
        due: The time at which the run was due.
        submitted: When a worker last started publishing the task, or found that its queue was paused.
        state: `unfinished` until the task has a result, and then its outcome. `unknown` if no result arrived in time.
        pending_state: The outcome of a run that has a result, but stays unfinished until its stuck thread exits.
    """

    task_id: str
    due: UTC
    submitted: UTC
    state: TaskState | Literal["unfinished", "unknown"] = "unfinished"
    pending_state: TaskState | None = None


class ScheduleMismatch(Struct, frozen=True):
    """The reason that a worker cannot run a schedule's task, and the time at which a worker last confirmed it."""

    reason: str
    confirmed: UTC


class Schedule(Struct, kw_only=True, omit_defaults=True):
    """A schedule and its state. All times use the store's clock.

    Attributes:
        id: The schedule ID, in the form `<service>/<name>`.
        revision: A random string that changes with each write.
        salt: A random string from which the IDs of the runs are derived.
        clock_offset: The offset that the store's clock had when the times were set. See `fogactors.util.timeline`.
        wake: When a worker must next process the schedule.
        declared: When a worker last confirmed that its code or settings contain this definition, or `None` if the
            schedule was added at run time.
        extension_s: The additional time in seconds for which `declared` is valid, if that worker confirms it rarely.
        next_due: The earliest due time that no worker has claimed. It never expires, so catching up after an outage
            cannot repeat a run.
        due_before_setback: The `next_due` from before the clock was set back. It applies if that step is undone.
        requested: When an extra run was requested. It is reset to `None` when that run is submitted.
        waiting: Claimed due times that are waiting for the previous run to finish.
        outbox: Claimed due times whose tasks the broker has not yet confirmed.
        replaced: The ID of the task to cancel before the outbox is published.
        last: The most recent run.
        stranded: The ID of a run that may never start, because its task was renamed, moved or changed after the run was
            submitted.
        missed: The number of runs that were dropped because no worker could submit them in time.
        skipped: The number of runs that were dropped because an earlier run had not finished.
        error: The reason that the outbox could not be published, if any.
        mismatch: The reason that a worker cannot run the task, if the schedule was added at run time and does not match
            that worker's code.
    """

    id: str
    revision: str = ""
    salt: str = ""
    clock_offset: float = 0.0
    wake: UTC
    definition: Definition
    declared: UTC | None = None
    extension_s: float = 0.0
    is_paused: bool = False
    next_due: UTC
    due_before_setback: UTC | None = None
    requested: UTC | None = None
    waiting: tuple[UTC, ...] = ()
    outbox: tuple[UTC, ...] = ()
    replaced: str = ""
    last: ScheduleRun | None = None
    stranded: str = ""
    missed: int = 0
    skipped: int = 0
    error: str = ""
    mismatch: ScheduleMismatch | None = None

    @property
    def is_failing(self) -> bool:
        """Whether the schedule needs an operator's attention."""
        return bool(self.error or self.mismatch) and not self.is_paused


def service_of(schedule_id: str) -> str:
    """Return the name of the service that a schedule belongs to."""
    return schedule_id.partition("/")[0]


STATE: Final = "fog:schedule:state:"
_WAKE: Final = "fog:schedule:wake:"
_IDS: Final = "fog:schedule:ids"
_FAILING: Final = "fog:schedule:failing"
_THREADS: Final = "fog:attempt:threads:"

CLAIM_S: Final = 0.9
"""The time in seconds for which other workers skip a claimed schedule. It is less than their polling interval."""
GET_BATCH: Final = 100

SCHEDULE_GRANTS: Final[RedisGrants] = {
    ("task-submitter", "task-worker", "operator"): (
        "~fog:schedule:* +hget +zrange +del +hset +zadd +zrem &fog:schedule:wake:* +publish",
    ),
    ("task-worker",): (
        "&fog:schedule:wake:* +subscribe",
        "~fog:schedule:state:* +hmget",
        "~fog:schedule:wake:* +zscore",
    ),
    ("metrics-sink",): ("~fog:schedule:failing +zrange", "~fog:schedule:state:* +hget"),
    ("dlq-reaper",): ("~fog:schedule:state:* +pttl",),
}

_GET: Final = LuaScript("schedules/get")
_GET_MANY: Final = LuaScript("schedules/get_many")
_CLAIM: Final = LuaScript("schedules/claim")
_UPCOMING: Final = LuaScript("schedules/upcoming")
_PAGE: Final = LuaScript("schedules/page")
_REVISIONS: Final = LuaScript("schedules/revisions")
_SWAP: Final = LuaScript("schedules/swap")
_KEEP_THREAD: Final = LuaScript("schedules/keep_thread")


class SchedulesChanged(Struct, frozen=True):
    """The notification that one of a service's schedules may be due earlier than before."""


def schedule_channel(service: str) -> str:
    """Return the channel that notifies a service's workers when a schedule is added or gets an earlier wake time."""
    return _WAKE + service


class ScheduleStore(FeatureStore):
    """The store operations for schedules, shared by all services."""

    async def get(self, schedule_id: str) -> Schedule | None:
        """Return a schedule, or `None` if it does not exist. Raises `WireError` if it cannot be decoded."""
        body = await _GET.run(self.transport, "read a schedule", state=STATE + schedule_id)
        return decode(body, Schedule) if body else None

    async def get_many(self, schedule_ids: Sequence[str]) -> dict[str, Schedule]:
        """Return schedules by ID, omitting those that do not exist or cannot be decoded."""
        schedules: dict[str, Schedule] = {}
        for batch in batched(schedule_ids, GET_BATCH, strict=False):
            bodies = await _GET_MANY.run(self.transport, "read schedules", states=[STATE + id_ for id_ in batch])
            for schedule_id, body in zip(batch, bodies, strict=True):
                if body:
                    with suppress(WireError):
                        schedules[schedule_id] = decode(body, Schedule)
        return schedules

    async def claim(self, service: str, schedule_ids: list[str], now: float, count: int) -> tuple[list[str], list[str]]:
        """Claim up to `count` schedules that are due at the Unix time `now`, and that no other worker has claimed.

        A claim only avoids duplicate work. `swap` still decides which worker submits a run.

        Returns:
            The IDs that the caller should process, and the IDs that have not been examined yet.
        """
        claimed, examined = await _CLAIM.run(
            self.transport,
            "claim the due schedules",
            wake_times=_WAKE + service,
            now=now - (self.transport.clock.offset or 0.0),
            count=count,
            ids=schedule_ids,
            durable=False,
        )
        return [_text(schedule_id) for schedule_id in claimed], schedule_ids[examined:]

    async def swap(self, schedule_id: str, revision: str, new: Schedule | None, *, notify: bool = False) -> bool:
        """Replace a schedule if it still has the given revision, and return whether the store now holds `new`.

        Pass an empty `revision` to create the schedule, or `None` as `new` to delete it. This method is idempotent.
        With `notify`, a successful write also notifies the clients that `listen`.

        Raises:
            StoreFull: The schedule is new, and schedules have reached their share of the memory.
        """
        new_revision = None
        body = None
        wake = None
        if new is not None:
            new_revision = new.revision
            body = encode(new)
            wake = new.wake.timestamp() - new.clock_offset
        is_written = await _SWAP.run(
            self.transport,
            "write a schedule",
            state=STATE + schedule_id,
            wake_times=_WAKE + service_of(schedule_id),
            ids=_IDS,
            failing=_FAILING,
            id=schedule_id,
            old_revision=revision,
            new_revision=new_revision,
            body=body,
            wake=wake,
            is_failing=new is not None and new.is_failing,
            notifies=new is not None and notify,
        )
        return bool(is_written)

    async def upcoming(self, service: str, until: float, limit: int) -> list[tuple[float, str]]:
        """Return `(wake, id)` for each schedule in a service that is due by the Unix time `until`, earliest first."""
        offset = self.transport.clock.offset or 0.0
        reply = await _UPCOMING.run(
            self.transport,
            "read the due schedules",
            wake_times=_WAKE + service,
            due_by=until - offset,
            limit=limit,
            durable=False,
        )
        pairs = zip(reply[::2], reply[1::2], strict=True)
        return [(float(wake) + offset, _text(schedule_id)) for schedule_id, wake in pairs]

    async def ids(self, after: str, limit: int) -> list[str]:
        """Return up to `limit` schedule IDs that follow `after`, in alphabetical order."""
        return await self._page("list the schedules", _IDS, after, limit)

    async def failing(self, limit: int) -> list[str]:
        """Return the IDs of up to `limit` failing schedules."""
        return await self._page("list the failing schedules", _FAILING, "", limit)

    async def _page(self, operation: str, key: str, after: str, limit: int) -> list[str]:
        page = await _PAGE.run(self.transport, operation, ids=key, after=after, limit=limit, durable=False)
        return [_text(schedule_id) for schedule_id in page]

    async def revisions(self, service: str, limit: int) -> dict[str, str]:
        """Return the revisions of a service's first `limit` schedules, by ID."""
        pairs = await _REVISIONS.run(
            self.transport, "read the schedule revisions", all_ids=_IDS, service=service, limit=limit, durable=False
        )
        return {_text(schedule_id): _text(revision) for schedule_id, revision in pairs}

    async def keep_thread(self, task_id: str, thread: str, ttl_s: float) -> None:
        """Record that a run has a stuck thread. The record expires `ttl_s` seconds after the last call for that run."""
        await _KEEP_THREAD.run(
            self.transport, "record a stuck thread", threads=_THREADS + task_id, thread=thread, ttl_ms=ttl_ms(ttl_s)
        )

    async def remove_thread(self, task_id: str, thread: str) -> None:
        """Record that a stuck thread has exited."""
        await self.transport.command("remove a stuck thread", "SREM", _THREADS + task_id, thread)

    async def has_thread(self, task_id: str) -> bool:
        """Return whether a run has a stuck thread."""
        count = await self.transport.command("count stuck threads", "SCARD", _THREADS + task_id, durable=False)
        return bool(count)


def _text(stored: bytes) -> str:
    return stored.decode(errors="replace")
