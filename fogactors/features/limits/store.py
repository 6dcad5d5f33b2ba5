"""Concurrency and rate limits for tasks.

Each limited task function has a *rule* (its `at_once` and its rate) and a waiting list. Each of its keys has permits
(which are leases) and the time of the next allowed start. Rate limiting uses the generic cell rate algorithm (ITU-T
I.371).

The waiting list holds only *tickets* that identify the waiting tasks. The tasks themselves stay in the broker, so none
are lost if the store loses its data, and a dropped ticket can only change the order in which tasks start. An entry has
the form `<hash> <level> <ticket>`, so the entries of one key and priority are adjacent and in submission order. A
ticket is a lease too: it expires unless a worker renews it or requests a permit with it. This removes the tickets of
purged messages.

**Memory.** All limits share `TICKET_SHARE` of the memory for their tickets, and `KEY_SHARE` for the state of their
`per` keys. A limit may grow only while it is smaller than the unused part of the share, so it cannot starve the others.
A task without a stored ticket still runs, but it can be overtaken. The state of a key is needed until the key's next
start time. After that, it may be evicted for a new key. If no state can be evicted, the new key's task must wait.

A limit's `<name>` is `<service> <task>`. A `<key>` is `<name> <hash>`, where the hash is empty without `per`.

| Key | Type | Content |
|---|---|---|
| `fog:limit:rule:<name>` | hash | `at_once`, `interval`, `changed`, `partial_until`; `owner`, `since`, `until` |
| `fog:limit:waiting:<name>` | sorted set | The entries that have not been skipped, all with a score of 0 |
| `fog:limit:tickets:<name>` | sorted set | All entries, including skipped ones, scored by expiry time |
| `fog:limit:names` | sorted set | The limits that have had waiting tasks recently, scored by expiry time |
| `fog:limit:keys:<name>` | sorted set | The hashes of the `per` keys, scored by the end of the need for their state |
| `fog:limit:keyed` | sorted set | The limits that have `per` keys, scored by their highest such score |
| `fog:limit:permits:<key>` | sorted set | Permit holders, scored by expiry time |
| `fog:limit:state:<key>` | hash | The fields described below |

`next_start` is the earliest start time that the rate limit allows, and `interval` is the interval that it was computed
with. `moved` is the last time that a permit was acquired, or that a permit became free while all permits were in use.
`hurry_until` is the end of the current `HURRY_S` period. `skipped<level>` counts the consecutive starts that passed
over a priority. `run_s` and `lag_s` are described in `PermitWait`. Times are in seconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import Any, Final

from msgspec import Struct, convert

from fogactors.store import Store
from fogactors.store.client import FeatureStore
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import transient
from fogactors.wire.access import EXECUTORS, RedisGrants
from fogactors.wire.messages import PRIORITIES, LimitBacklog

FRONT: Final = 1000
"""The number of tasks at the front of a key's waiting list that may wait in executors instead of a delay queue."""
MIN_RECHECK_S: Final = 16.0
MAX_RECHECK_S: Final = 1024.0
RECHECK_PER_S: Final = 16.0
"""The divisor that converts a task's position to its maximum delay in seconds, within the range above.

A task cannot be recalled from a delay queue, so it must return early in case the limit is raised or the tasks ahead are
cancelled. Because the delay grows with the position, the cost of these returns is logarithmic in the backlog.
"""
RENEW_WITHIN_S: Final = 30.0
"""The time to live of a rule or a ticket, in seconds. A delayed task's ticket is extended by its delay."""
PRUNE: Final = 500
"""The maximum number of dead tickets that one request removes, so that no request blocks the store for long."""
SAMPLES: Final = 32
"""The maximum number of keys per limit that are examined to estimate the time to clear a backlog."""
TICKET_SHARE: Final = 0.15
TICKET_BYTES: Final = 500
"""The approximate memory that one ticket needs."""
KEY_SHARE: Final = 0.2
STATE_BYTES: Final = 600
EMBEDDED_STATE_BYTES: Final = 2100
"""The approximate memory for the state of one key. The embedded store has no compact encoding for small hashes."""
SKIP_AFTER_S: Final = 2.0
"""How long a free permit is reserved for the first task in the waiting list, in seconds.

The reservation is long enough for the task to be requeued and delivered again.
"""
SKIP_NEXT_S: Final = 0.2
HURRY_S: Final = 15.0
"""The duration of the period of shorter permit reservations after a waiting task misses its turn, in seconds.

During this period, a free permit is reserved for `SKIP_NEXT_S` instead of `SKIP_AFTER_S`. This prevents a series of
stale tickets from stalling the waiting list.
"""
STAGGER_S: Final = 0.1
"""The scale factor, in seconds, used to stagger the retries of waiting tasks.

It is multiplied by the logarithm of a ticket's position in the waiting list and added to the retry delay. As a result,
earlier tickets are served first.
"""
CATCH_UP_S: Final = 0.25
"""How late a rate-limited task may start without delaying the next task, in seconds.

Without this tolerance, latency would push the actual rate below the configured rate.
"""
KEEP_S: Final = 120.0
"""How long the store keeps the keys of an unused limit, in seconds.

The limit's lease duration and its interval between starts are added to this time.
"""
LAG_S: Final = 0.05
"""The maximum value of a single sample in the moving average `PermitWait.lag_s`, in seconds.

Longer samples are capped at this value, because they are caused by a missing task rather than by latency.
"""
SMOOTHING: Final = 0.1
"""The weight of the latest sample in a moving average."""


class Permit(Struct, frozen=True):
    """A requested or granted permit to run one task under a concurrency or rate limit.

    Attributes:
        key: The name of the limit, a space and the hash of the `per` value. It must not contain line breaks.
        channel: The notification channel. When a waiting task should retry, `<key>\\n<level> <ticket>` is published on
            it. When the rule changes, the limit's name is published.
        ticket: The task's identity in the waiting list, in the form `<time> <generation>:<task ID>`. Tickets with the
            same level are served in lexicographic order.
        holder: An identifier for the delivery.
        at_once: The number of permits. If 0, concurrency is unlimited and no permits are stored.
        interval_s: The minimum time between starts. If 0, the rate is unlimited.
        lease_s: How long a permit lasts without being renewed.
        level: The index of the task's priority in `PRIORITIES`.

    If a worker has announced a rule for the limit, that rule takes precedence over `at_once` and `interval_s`.
    """

    key: str
    channel: str
    ticket: str
    holder: str
    at_once: int
    interval_s: float
    lease_s: float
    level: int = PRIORITIES.index("normal")

    @property
    def name(self) -> str:
        """The name of the limit, which all of its keys share."""
        return self.key.rpartition(" ")[0]

    @property
    def entry(self) -> str:
        """The task's entry in the waiting list."""
        return f"{self.key.rpartition(' ')[2]} {self.level} {self.ticket}"


class PermitWait(Struct, frozen=True, array_like=True):
    """The reply to a permit request when the task must wait. Times are in seconds.

    Attributes:
        position: The number of waiting tasks that are expected to start first.
        retry_after_s: The time after which the task should retry, even if it has not been notified.
        rate_s: The time until the rate limit allows the next start.
        run_s: The average run time, or 0 if no run has finished yet.
        lag_s: The average time that a free permit stays unused before the next task acquires it.
        stalled_s: The time since a permit was last acquired or became free.
        at_once: The number of permits that is in effect.
        interval_s: The time between starts that is in effect.
        recheck_s: The longest time that the task may spend in a delay queue.
        total: The number of tasks that were waiting for the limit before this request, across all keys.
    """

    position: int
    retry_after_s: float
    rate_s: float
    run_s: float
    lag_s: float
    stalled_s: float
    at_once: int
    interval_s: float
    recheck_s: float
    total: int


STATE: Final = "fog:limit:state:"
_PERMITS: Final = "fog:limit:permits:"
# After a restart, workers announce their rules again, and waiting tasks repeat their requests.
RULE: Final = transient("fog:limit:rule:")
WAITING: Final = transient("fog:limit:waiting:")
TICKETS: Final = transient("fog:limit:tickets:")
NAMES: Final = transient("fog:limit:names")
KEY_INDEX: Final = "fog:limit:keys:"
KEYED: Final = "fog:limit:keyed"


LIMIT_GRANTS: Final[RedisGrants] = {
    EXECUTORS: (
        "~fog:limit:* +exists +hmget +zcard +zrange +zrank +zscore",
        "~fog:limit:* +hset +pexpire +unlink +zadd +zrem +zremrangebyrank +zremrangebyscore",
        "&fog:limit:* +publish +subscribe",
    ),
    ("dlq-reaper", "metrics-sink", "operator"): ("~fog:limit:* +hmget +zcard +zcount +zrange +zrank",),
}

ACQUIRE: Final = LuaScript("limits/acquire")
_RENEW: Final = LuaScript("limits/renew")
_RELEASE: Final = LuaScript("limits/release")
_RENEW_TICKETS: Final = LuaScript("limits/renew_tickets")
_ANNOUNCE: Final = LuaScript("limits/announce")
_BACKLOGS: Final = LuaScript("limits/backlogs")


class LimitChanged(Struct, frozen=True):
    """The notification that a permit may be free.

    Attributes:
        subject: The name of a limit whose rule has changed, or the key of a permit.
        turn: The priority level and the ticket of the task that is next in line for that key, if any.
    """

    subject: str
    turn: tuple[int, str] | None = None


class LimitStore(FeatureStore):
    """The rules, permits and waiting lists of all limits.

    In the embedded store, renewals and releases do not wait for the journal, so running tasks keep their permits while
    the disk is full.
    """

    async def acquire(self, permit: Permit, deadline_s: float = 0.0) -> PermitWait | None:
        """Acquire a permit and return `None`, or add the ticket to the waiting list and return a `PermitWait`.

        Only the ticket whose turn it is can acquire a permit. If that ticket leaves a free permit unused for
        `SKIP_AFTER_S` seconds, a later ticket acquires the permit. The skipped tickets are removed from the list until
        their tasks retry. Repeating a successful call does not acquire a second permit. If `at_once` is 0, the repeated
        call waits for the next allowed start. This can lower the actual rate, but the limit is never exceeded.

        If `deadline_s` is not 0, the ticket expires after at most that many seconds.
        """
        # A rate limit with an interval under 1 s does not need to survive a restart.
        durable = permit.at_once > 0 or permit.interval_s >= 1
        reply = await self._run("acquire a permit", ACQUIRE, permit, deadline=deadline_s, durable=durable)
        if reply is None:
            return None
        return convert([float(field) for field in reply], PermitWait, strict=False)

    async def renew(self, permit: Permit) -> bool:
        """Extend a permit, and return whether it is still held. An expired permit is reacquired if the limit allows."""
        is_held = await self._run("renew a permit", _RENEW, permit, durable=False)
        return bool(is_held)

    async def release(self, permit: Permit, run_s: float) -> None:
        """Release a permit, or remove its ticket from the waiting list. This method is idempotent.

        `run_s` is the task's run time in seconds, or 0 if the task did not run.
        """
        await self._run("release a permit", _RELEASE, permit, ran=run_s, durable=False)

    async def renew_tickets(self, name: str, ttls_s: Mapping[str, float]) -> set[str]:
        """Set the time to live of some of a limit's tickets, and return skipped tickets to the waiting list.

        `ttls_s` is keyed by `Permit.entry`. Returns the entries that the store does not have.
        """
        missing = await _RENEW_TICKETS.run(
            self.transport, "renew waiting tasks", limit_name=name, entries=ttls_s, ttls=ttls_s.values(), durable=False
        )
        return {entry.decode() for entry in missing}

    async def announce(
        self,
        channel: str,
        owner: str,
        uptime_s: float,
        rules: Mapping[str, tuple[int, float]],
        ttl_s: float = RENEW_WITHIN_S,
    ) -> bool:
        """Apply a worker's rules to all workers for `ttl_s` seconds, unless a newer worker has announced its own.

        The worker that started last has the most recently deployed code, after a rollback as well as after a deploy.

        Args:
            channel: The channel on which to publish the name of each limit that changes.
            owner: A unique ID for the worker.
            uptime_s: The time since the worker started.
            rules: The `at_once` and the interval for each limit name. Both are 0 for a task without a limit, which
                releases the tasks that still wait for an earlier limit.
            ttl_s: How long the rules apply. A value of 0 retracts them.

        Returns:
            Whether any of the tasks has a limit or a backlog. If not, there is nothing to renew.
        """
        count = await _ANNOUNCE.run(
            self.transport,
            "announce the limits",
            channel=channel,
            owner=owner,
            uptime=uptime_s,
            ttl=ttl_s,
            rules=chain.from_iterable((name, *rule) for name, rule in rules.items()),
            durable=False,
        )
        return bool(count)

    async def _run(self, operation: str, script: LuaScript, permit: Permit, **arguments: Any) -> Any:
        return await script.run(
            self.transport,
            operation,
            state=STATE + permit.key,
            permits=_PERMITS + permit.key,
            name=permit.name,
            key=permit.key,
            entry=permit.entry,
            channel=permit.channel,
            holder=permit.holder,
            at_once=permit.at_once,
            interval=permit.interval_s,
            lease=permit.lease_s,
            **arguments,
        )


async def limit_backlogs(store: Store) -> tuple[LimitBacklog, ...]:
    """Return the backlog of each limit that has waiting tasks, sorted by service and task."""
    rows = await _BACKLOGS.run(store.transport, "read the backlogs of limits", durable=False)
    backlogs: list[LimitBacklog] = []
    for name, waiting, is_partial, at_once, interval_s, estimate in sorted(rows):
        wait_s = float(estimate)
        service, _, task = name.decode(errors="replace").rpartition(" ")
        backlogs.append(
            LimitBacklog(
                service=service,
                task=task,
                at_once=at_once or None,
                interval_s=float(interval_s) or None,
                waiting=waiting,
                is_partial=bool(is_partial),
                wait_s=wait_s if wait_s >= 0 else None,
            )
        )
    return tuple(backlogs)
