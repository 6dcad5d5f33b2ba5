"""The store operations of the fair queues.

A *limit* is named `<service> <name>`, after its task or its `SharedLimit`. A *key* is `<limit> <hash>`, where the hash
is empty without `per`. A key has one list of waiting tasks for each broker queue. A worker *claims* a task from such a
list, and holds a *permit* for it, which is a lease. If the permit expires, the task returns to its list.

Each queue has two *schedules*, which are sorted sets scored by due time. The first contains the keys that may be able
to start a task. A served key moves to the back, so keys take turns. The second contains the *dismissed* tasks, which a
worker receives regardless of their limit, but does not run. Such a task has expired, was replaced, or needs a *review*:
a periodic check of its uniqueness key or its flow. Workers sleep until a schedule is due, so waiting adds no load.

The keys of a *fair* limit share its rate and its `at_once`. Such a limit is one member of the first schedule, called
its *gate*. Its keys wait in another sorted set, scored by the *round* of their next turn. A turn advances the key's
round by the inverse of its weight, as in self-clocked fair queueing (Golestani, 1994).

A *suspended* task waits for a time, a signal or a result. It is in the second schedule, and returns to its list when it
is due or woken. If it has no limit, it belongs to its service's `WAITS`.

A limit's *rule* is a `Rule`, and an *override* replaces a part of it. Workers *announce* their rules, and the
worker whose rule is in effect is the limit's *owner*. Rates use the generic cell rate algorithm (ITU-T I.371).

**Memory.** All limits share `SHARE` of the memory. A key or a limit may grow only while it is small compared to the
unused part of that share, so it cannot starve the others. Its other tasks overflow to the broker's delay queues.

| Key | Type | Content |
|---|---|---|
| `fog:limit:tasks`, `fog:limit:bodies` | hash | The `Entry` and the message of each unfinished task, by task ID |
| `fog:limit:lists` | sorted set | `<key>\\n<queue>\\n<level><position> <task ID>` for each waiting task |
| `fog:limit:ready:<queue>`, `fog:limit:dismissed:<queue>` | sorted set | The schedules of a queue |
| `fog:limit:turns:<queue> <limit>` | sorted set | The keys of a fair limit that are due, scored by round |
| `fog:limit:overrides` | hash | The override of each limit or key that has one |
| `fog:limit:cancelled` | sorted set | `<service> <field> <hash>` for each cancelled key, scored by time |
| `fog:limit:claims` | sorted set | The permits, scored by expiry time |
| `fog:limit:last:<holder>` | string | The permits in the last reply to a worker, in case that reply was lost |
| `fog:limit:limits`, `fog:limit:states` | hash | The `LimitState` of each limit, and the `KeyState` of each key |
| `fog:limit:owners` | hash | The worker whose rule is in effect, by limit |
| `fog:limit:sizes` | sorted set | The keys that have waiting tasks, largest first |
| `fog:limit:starts:<limit>` | sorted set | The hashes of the keys that have no tasks, scored by their last start |
| `fog:limit:usage` | hash | The estimated `bytes` of all limits |
| `fog:limit:backups`, `fog:limit:sweeps` | sorted set, hash | See `fogactors.features.limits.backups` |

**Damage.** A corrupt record or a script error empties only the limit that it belongs to, or the limits of its service
if that is unknown. Workers then restore their tasks from the backups.

**Order.** A key's tasks start by priority, with the executor's guarantee against starvation. Several workers move a
burst to the store in parallel, so the lists are sorted by submission time. However, the first task to enter an empty
list starts immediately, even if an earlier one has not arrived yet. Tasks that overflow lose their position.
"""

import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, json, structs

from fogactors.errors import WireError
from fogactors.store.client import FeatureStore
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import transient
from fogactors.tasks.define.retry import LimitPause
from fogactors.util.entropy import random_hex
from fogactors.wire.access import EXECUTORS, RECORDERS, RedisGrants
from fogactors.wire.calls import BAD_VALUE

BATCH: Final = 200
"""The maximum number of tasks or keys per request, so that no request blocks the store for long."""
EXTRA_KEYS: Final = 50
"""The number of keys that a request examines in addition to one per slot, because some may have no free permit."""
SAMPLED_KEYS: Final = 100
"""The number of keys that are examined for a report. The largest keys are chosen."""
SHARE: Final = 0.35
TASK_BYTES: Final = 1100
KEY_BYTES: Final = 800
START_BYTES: Final = 150
EMBEDDED_START_BYTES: Final = 240
"""The approximate memory for a task excluding its message, for a key's state, and for an idle key in each store."""
SILENCE_S: Final = 45.0
"""The time in seconds for which a connected worker keeps an expired permit, unless it is for an `at_once` limit.

With the default lease, the total equals the time for which the broker waits for a silent worker.
"""
MAX_OVERFLOW_DELAY_S: Final = 256.0
"""The maximum time that a task spends in a delay queue before it tries to enter its list again, in seconds."""
RESERVED_S: Final = 2.0
"""How long a key's last free permit is reserved for its next task if another queue's worker asks first, in seconds."""
TOGETHER_S: Final = 1.0
"""The maximum time between two additions to a list that count as part of the same burst, in seconds."""
CLOCK_ERROR_S: Final = 0.05
"""The time in seconds by which a submission time may be ahead of the store's clock and still determine an order."""
CATCH_UP_S: Final = 0.25
"""How late a rate-limited task may start without delaying the next task, in seconds.

Without this tolerance, latency would push the actual rate below the configured rate.
"""
SMOOTHING: Final = 0.1
"""The weight of the latest run in the moving average of a limit's run time."""
UNOWNED_S: Final = 300.0
"""The time in seconds for which a limit still applies to its waiting tasks after its last worker has stopped."""
MIN_SWEEP_S: Final = 30.0
MAX_SWEEP_S: Final = 600.0
"""The range of the interval between sweeps of the backups, in seconds. It is long while few tasks finish."""
SWEEP_TIMEOUT_S: Final = 60.0
"""The time in seconds after which another worker repeats a sweep that has not finished."""
MAX_OVERRIDES: Final = 50_000
MAX_CANCELLED_KEYS: Final = 50_000
"""The number of cancelled keys that the store remembers. It forgets the oldest ones first."""
CANCELLED: Final = -1
"""The position of a task that was not added because its key was cancelled."""
WAITS: Final = "<waits>"
"""The name of the limit that holds the suspended tasks that have no other. It restricts nothing."""

TASKS: Final = "fog:limit:tasks"
BODIES: Final = "fog:limit:bodies"
LISTS: Final = "fog:limit:lists"
READY: Final = "fog:limit:ready:"
DISMISSED: Final = "fog:limit:dismissed:"
TURNS: Final = "fog:limit:turns:"
OVERRIDES: Final = "fog:limit:overrides"
CANCELLED_KEYS: Final = "fog:limit:cancelled"
CLAIMS: Final = "fog:limit:claims"
LIMITS: Final = "fog:limit:limits"
KEY_STATES: Final = "fog:limit:states"
SIZES: Final = "fog:limit:sizes"
STARTS: Final = "fog:limit:starts:"
IDLE: Final = "fog:limit:idle"
"""The idle keys that version 0.4 stored. Workers move them to `STARTS`."""
USAGE: Final = "fog:limit:usage"
BACKUPS: Final = "fog:limit:backups"
LAST_CLAIMS: Final = transient("fog:limit:last:")
OWNERS: Final = transient("fog:limit:owners")
SWEEPS: Final = transient("fog:limit:sweeps")
CHANNEL: Final = "fog:limit:due:"
HOLDER_CHANNEL: Final = "fog:limit:holder:"
"""The prefix of a channel that one worker subscribes to, so that the store can tell whether it is connected."""

LIMIT_GRANTS: Final[RedisGrants] = {
    (*EXECUTORS, "operator"): (
        "~fog:limit:* +get +hget +hkeys +hlen +hmget +zcard +zrange +zscan +zscore",
        "~fog:limit:* +hdel +hincrby +hset +set +unlink +zadd +zrem",
        "&fog:limit:* +publish +subscribe",
    ),
    EXECUTORS: ("~fog:limit:statuses +pexpire +zremrangebyscore",),
    RECORDERS: (f"~{TASKS} +hget", f"~{DISMISSED}* +zadd", f"&{CHANNEL}* +publish"),
    ("task-submitter", "task-worker"): (f"~{LIMITS} +hgetall",),
    ("submitter", "task-submitter"): (
        f"~{LIMITS} ~{LISTS} ~{CLAIMS} +hkeys +zrange",
        f"~{CANCELLED_KEYS} +zadd +zcard +zrange +zrem +zscore",
    ),
    (*EXECUTORS, "submitter", "task-submitter", "operator"): (f"~{OVERRIDES} +hscan",),
    ("site-gateway",): (f"~{KEY_STATES} +hget",),
    ("dlq-reaper",): (f"~{DISMISSED}* +zrange",),
    ("operator",): (f"~{TASKS} +hscan",),
    ("dlq-reaper", "metrics-sink", "operator"): (f"~{LIMITS} ~{KEY_STATES} ~{SIZES} ~{LISTS} +hget +hgetall +zrange",),
}

_EXCHANGE: Final = LuaScript("limits/exchange")
_RENEW: Final = LuaScript("limits/renew")
_PACE: Final = LuaScript("limits/pace")
_ANNOUNCE: Final = LuaScript("limits/announce")
_REVIEW_BACKUPS: Final = LuaScript("limits/review_backups")
_END_SWEEP: Final = LuaScript("limits/end_sweep")
_REMOVE_SERVICE: Final = LuaScript("limits/remove_service")
_SCAN: Final = LuaScript("limits/scan")
WAITING: Final = LuaScript("limits/waiting")
"""The script that `waiting` uses. It is defined here because the process that serves the store needs every script."""

Position = Annotated[int, Meta(gt=0, lt=2**53)]
Finding = Literal["finished", "unfinished", "restored", "lost"]
"""The state of a task in a backup. A task stays `lost` if it cannot be restored yet."""


class Rule(Struct, frozen=True):
    """The options of a `Limit` that the store enforces. Times are in seconds, and a value of 0 means no limit."""

    at_once: int = 0
    interval: float = 0.0
    keep_latest: int = 0
    debounce: float = 0.0
    debounce_max: float = 0.0
    is_fair: bool = False


class Suspension(Struct, frozen=True):
    """The longest time in seconds for which a task is suspended, and a description of what it waits for."""

    delay_s: float
    note: str


class Entry(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task in a fair queue, without its message.

    Attributes:
        digest: A hash of the message, which distinguishes it from other attempts and copies of the task.
        per: The task's `per` option, from which its key was computed.
        label: The value of that argument, for reports. It is stored with the key.
        rule: The rule to apply if no worker has announced one. It is stored with the limit.
        level: The index of the task's priority.
        priority: The message's numeric priority, if it has one.
        created: The time at which the task was submitted, in microseconds, if it has a `per` option.
        due: The time at which the task was submitted or its delay elapsed, in microseconds.
        position: The time by which the task is sorted in its list, in microseconds. By default, the store assigns it.
        expires_s: The seconds until the task's deadline, as of when it was added.
        review_s: The interval at which a worker must check the waiting task, if any.
        has_payloads: Whether the task must download payloads between its claim and its start.
        has_waited: Whether the stored message is the copy that has a `first_step`.
        suspension: The task's suspension, while it lasts.
        failures: The number of times that the task's permit has expired, or that its attempt has crashed.
    """

    id: str
    name: str
    attempt: int = 1
    digest: Annotated[str, Meta(pattern=r"\A\w+\Z")]
    key: Annotated[str, Meta(pattern=r"\A\S* \S+ \w*\Z")]
    per: str = ""
    label: str = ""
    rule: Rule | None = None
    queue: str
    level: Annotated[int, Meta(ge=0, le=9)]
    priority: int | None = None
    content_type: str = "application/json"
    created: Position | None = None
    due: Position | None = None
    position: Position | None = None
    expires_s: float | None = None
    review_s: float | None = None
    has_payloads: bool = False
    is_redelivered: bool = False
    is_replaced: bool = False
    failures: int = 0
    has_waited: bool = False
    suspension: Suspension | None = None

    @property
    def service(self) -> str:
        return self.key.partition(" ")[0]


class Release(Struct, frozen=True, omit_defaults=True):
    """A report about a claim. Unless its task `is_finished`, the task returns to its list when the permit is released.

    Attributes:
        has_failed: Whether the claim counts as a failed delivery.
        is_kept: Whether the permit is still needed, because a thread of the task is still running.
        keeps_deadline: Whether a task that was claimed without a turn must be dismissed again if it has expired.
        pause: The pause that the task has requested.
        suspension: The suspension that the task has requested.
    """

    permit: str
    is_finished: bool = False
    has_started: bool = False
    has_failed: bool = False
    is_kept: bool = False
    keeps_deadline: bool = False
    pause: LimitPause | None = None
    suspension: Suspension | None = None


class Request(Struct, frozen=True, kw_only=True):
    """A worker's request to release permits, add tasks and claim tasks, in that order. It is safe to repeat.

    Attributes:
        holder: A unique ID for the worker.
        number: The number of the request, which increases with each request.
        received: The number of the last request whose reply the worker has received.
        dismissals: The IDs of the waiting tasks to dismiss. Those in the queues of `slots` are claimed immediately.
        queues: The queues that the worker serves, in order of priority.
        slots: The maximum number of tasks to claim from each of those queues.
        due: The schedules that may be due, and `CLAIMS` if a permit may have expired.
    """

    service: str
    holder: str
    number: int
    received: int
    lease_s: float
    releases: Sequence[Release] = ()
    entries: Sequence[Entry] = ()
    dismissals: Sequence[str] = ()
    queues: Sequence[str] = ()
    slots: Mapping[str, int] = {}
    due: Sequence[str] = ()


class Grant(Struct, frozen=True):
    """A claimed task.

    Attributes:
        is_exclusive: Whether the task has an `at_once` limit, so that it must stop if its permit is lost.
        is_paced: Whether the task's start counts toward a rate.
        is_unowned: Whether no running worker had announced the task's limit, which was therefore not applied.
    """

    permit: str
    entry: Entry
    body: bytes
    is_exclusive: bool
    is_paced: bool
    is_unowned: bool

    @property
    def is_dismissed(self) -> bool:
        """Whether the task may only be settled, and must not run."""
        return self.permit.startswith("\n")


class Reply(Struct, frozen=True):
    """The reply to a `Request`.

    Attributes:
        positions: The position of each entry, 0 if it does not fit, or `CANCELLED`.
        backup_id: The ID to use for the backup of the added entries.
        waits_s: The seconds until a schedule is due, or infinity if it is empty. Only some schedules are included.
        drains_s: The seconds that the tasks ahead need to start, by the ID of each entry that exceeds the budget.
    """

    positions: list[int]
    backup_id: str
    grants: list[Grant]
    waits_s: dict[str, float]
    drains_s: dict[str, float]


class Overview(Struct, frozen=True):
    """The state of a service's fair queues.

    Attributes:
        has_tasks: Whether any task may be waiting or running.
        has_more: Whether the announcement must be repeated, because its maintenance is incomplete.
        must_sweep: Whether this worker has been chosen to sweep the backups.
        queues: The queues that have waiting tasks.
    """

    has_tasks: bool
    has_more: bool
    must_sweep: bool
    queues: list[str]


class ScheduleDue(Struct, frozen=True):
    """The notification that a schedule is due in `wait_s` seconds. An empty `schedule` means rules were retracted."""

    schedule: str = ""
    wait_s: float = 0.0


def _decode_entry(text: bytes) -> Entry:
    try:
        return json.decode(text, type=Entry)
    except BAD_VALUE as error:
        raise WireError(f"a task in {TASKS} is corrupt: {error}") from error


class LimitStore(FeatureStore):
    """The fair queues of all services.

    In the embedded store, renewals do not wait for the journal, so running tasks keep their permits while the disk is
    full.
    """

    async def exchange(self, request: Request, bodies: Sequence[bytes] = (), *, durable: bool = True) -> Reply:
        """Carry out a request. `bodies` has the message of each of its entries.

        Unless `durable` is true, the embedded store replies without waiting for its journal.
        """
        positions, backup_id, claims, waits, overflows = await _EXCHANGE.run(
            self.transport, "exchange limited tasks", request=request, bodies=bodies, durable=durable
        )
        grants = [
            Grant(permit.decode(errors="replace"), _decode_entry(entry), body, *map(bool, flags))
            for permit, entry, body, flags in claims
        ]
        waits_s = {name.decode(): float(wait or math.inf) for name, wait in waits}
        drains_s = {task_id.decode(): drain_s for task_id, drain_s in overflows}
        return Reply(positions, backup_id.decode(), grants, waits_s, drains_s)

    async def renew(self, permits: Sequence[str], lease_s: float) -> set[str]:
        """Extend the leases of permits, and return those that are lost."""
        lost = await _RENEW.run(self.transport, "renew permits", lease_s=lease_s, permits=permits, durable=False)
        return {permit.decode() for permit in lost}

    async def pace(self, permit: str) -> float:
        """Record the start of a task that could not start at its claim and return 0, or return the seconds to wait."""
        return float(await _PACE.run(self.transport, "start a rate-limited task", permit=permit))

    async def announce(
        self,
        service: str,
        owner: str,
        uptime_s: float,
        rules: Mapping[str, Rule | None],
        ttl_s: float,
        changed_at: float = 0.0,
        tasks: Mapping[str, Mapping[str, str]] | None = None,
    ) -> Overview:
        """Apply a worker's rules to all workers for `ttl_s` seconds, unless a newer worker has announced its own.

        The worker that started last has the most recently deployed code, after a rollback as well as after a deploy.

        Args:
            service: The worker's service.
            owner: A unique ID for the worker.
            uptime_s: The time since the worker started.
            rules: The rule of each limit, by name. `None` releases the tasks that still wait for an earlier limit.
            ttl_s: How long the rules take precedence. With 0, the other workers apply theirs immediately.
            changed_at: The Unix time of the last event that requires a sweep, such as a data loss.
            tasks: For each limit, the `per` option of each of its tasks, by task name. Only reports use it.
        """
        fields = {
            name: structs.asdict(rule or Rule()) | {"is_limited": rule is not None} for name, rule in rules.items()
        }
        if tasks is not None:
            for name, rule in fields.items():
                # The script compares each field with its stored value, and Lua cannot compare tables.
                rule["tasks"] = json.encode(tasks.get(name, {}), order="sorted").decode()
        has_tasks, has_more, must_sweep, queues = await _ANNOUNCE.run(
            self.transport,
            "announce the limits",
            service=service,
            owner=owner,
            uptime_s=uptime_s,
            ttl_s=ttl_s,
            changed_at=changed_at,
            rules=fields,
            durable=False,
        )
        return Overview(bool(has_tasks), bool(has_more), bool(must_sweep), [queue.decode() for queue in queues])

    async def review_backups(
        self, service: str, entries: Sequence[Entry], backup_ids: Sequence[str], bodies: Sequence[bytes]
    ) -> tuple[str, list[Finding]]:
        """Return the ID for a new backup, and the state of each entry. Restore the lost entries that have a body."""
        backup_id, findings = await _REVIEW_BACKUPS.run(
            self.transport,
            "review the backups of limited tasks",
            service=service,
            suffix=random_hex(8),
            entries=entries,
            backup_ids=backup_ids,
            bodies=bodies,
        )
        return backup_id.decode(), [finding.decode() for finding in findings]

    async def end_sweep(self, service: str, age_s: float, interval_s: float) -> None:
        """Forget the backups that are older than `age_s` seconds, and sweep again within `interval_s` seconds."""
        operation = "finish a sweep of the backups"
        while await _END_SWEEP.run(
            self.transport, operation, service=service, age_s=age_s, interval_s=interval_s, durable=False
        ):
            pass

    async def names(self, service: str) -> list[str]:
        """Return the sorted names of a service's limits."""
        limits: list[bytes] = await self.transport.command("list the limits", "HKEYS", LIMITS, durable=False)
        pairs = (limit.decode(errors="replace").partition(" ") for limit in limits)
        return sorted(name for owner, _, name in pairs if owner == service and name != WAITS)

    async def remove_service(self, service: str, queues: Sequence[str]) -> None:
        """Delete the limits and the rate states of a service that has no workers. Limits that have tasks are kept."""
        cursor = 0
        while True:
            cursor = await _REMOVE_SERVICE.run(
                self.transport, "remove a service's limits", service=service, cursor=cursor, queues=queues
            )
            if not int(cursor):
                return

    async def entry(self, task_id: str) -> Entry | None:
        """Return the entry of an unfinished task, or `None` if it is not in a fair queue."""
        text = await self.transport.command("read a limited task", "HGET", TASKS, task_id, durable=False)
        return None if text is None else _decode_entry(text)

    async def bodies(self, task_ids: Sequence[str]) -> list[bytes | None]:
        """Return the message of each task, or `None` if it has left its fair queue."""
        return await self.transport.command("read limited tasks", "HMGET", BODIES, *task_ids, durable=False)

    async def entries(self) -> AsyncIterator[Entry]:
        """Yield the entries of all unfinished tasks, possibly more than once. Corrupt entries are skipped."""
        cursor = 0
        while True:
            cursor, page = await _SCAN.run(self.transport, "list the limited tasks", cursor=cursor, durable=False)
            for text in page[1::2]:
                with suppress(WireError):
                    yield _decode_entry(text)
            if not int(cursor):
                return
