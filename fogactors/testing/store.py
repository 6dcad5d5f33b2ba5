"""The in-memory store used by the test kit."""

import asyncio
import math
from collections.abc import Callable
from itertools import product
from typing import Any, Final, Literal

from msgspec import json

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.features.actors import store as actors
from fogactors.features.limits import store as limits
from fogactors.store.holds import holder_key
from fogactors.store.idempotency import SHARD_PREFIX, claim_key, compact_location
from fogactors.store.leases import fence_key
from fogactors.store.results import attempt_key, result_key
from fogactors.store.scripts import find_script
from fogactors.store.transport import Argument, to_bytes
from fogactors.util.clock import monotonic
from fogactors.wire.codec import decode
from fogactors.wire.messages import TaskResult

_LOCK: Final = "fog:unique:lock:"
UNSERVED_S: Final = 0.5
"""The time in seconds after which a fair queue that is due is assumed to have no worker."""


class KitKeyspace(Keyspace):
    """A keyspace for tests, with additional methods for inspecting its contents.

    When a test skips time, rate limits, idempotency keys and actor timers age accordingly. Everything else expires in
    real time, because leases and heartbeats are renewed in real time.

    Args:
        clock: Returns monotonic seconds.
        skipped_s: Returns the total number of seconds that the test has skipped.
        defers_steps: Whether flow steps may wait for their delays in the store, where time cannot be skipped.
    """

    __slots__ = (
        "_aged_s",
        "_keys_aged_ms",
        "_permits_aged_s",
        "_skew_s",
        "_skipped_s",
        "defers_steps",
        "has_limited_tasks",
    )

    def __init__(
        self,
        clock: Callable[[], float] = monotonic,
        *,
        skipped_s: Callable[[], float] = lambda: 0.0,
        defers_steps: bool = True,
    ) -> None:
        super().__init__(clock)
        self.defers_steps = defers_steps
        self._skipped_s = skipped_s
        self._keys_aged_ms = 0
        self._skew_s = 0.0
        self._aged_s: dict[str, float] = {}
        self._permits_aged_s = 0.0
        self.has_limited_tasks = asyncio.Event()
        """Set when a task enters a fair queue."""

    def keys(self, pattern: str) -> list[str]:
        """Return the keys that match a glob pattern."""
        return [key.decode() for key in self.execute("KEYS", pattern)]

    def delete(self, pattern: str) -> None:
        """Delete the keys that match a glob pattern, as if Redis had lost them."""
        self.execute("DEL", *self.keys(pattern))

    def result(self, task_id: str) -> TaskResult | None:
        """Return a task's result, or `None` if there is none."""
        body = self.execute("GET", result_key(task_id))
        return None if body is None else decode(body, TaskResult)

    def expire_now(self, what: Literal["results", "claims", "leases"], key: str | None = None) -> None:
        """Expire results, idempotency claims or leases immediately.

        Args:
            what: The kind of entry. Expiring a task's result also expires its attempt records.
            key: A task ID, an idempotency key or the name of a lease. By default, all entries of that kind expire.

        Raises:
            KeyError: `what` is not one of these kinds.
        """
        prefix = {"results": result_key, "claims": claim_key, "leases": fence_key}[what]("")
        if what == "claims":
            locks = [_LOCK + key] if key else self.keys(f"{_LOCK}*")
            for lock in locks:
                self.execute("DEL", lock)
            if key:
                self.execute("HDEL", *compact_location(key))
            else:
                for shard in self.keys(f"{SHARD_PREFIX}*"):
                    self.execute("DEL", shard)

        names = [key] if key else self._suffixes(prefix)
        for name in names:
            result = self.result(name) if what == "results" else None
            if result:
                self.execute("DEL", attempt_key(result.generation, name))
            self.execute("DEL", name if what == "leases" else prefix + name)

    def _suffixes(self, prefix: str) -> list[str]:
        """Return the keys that start with a prefix, without that prefix."""
        return [key.removeprefix(prefix) for key in self.keys(f"{prefix}*")]

    def mark_crashed(self, worker: str) -> None:
        """Simulate a worker crash.

        The records of the worker's running attempts are renamed, so the worker can no longer release them.
        """
        for key in self.keys("fog:attempt:starts:*"):
            for start in self.execute("SMEMBERS", key):
                if start.startswith(f"{worker}:".encode()):
                    self.execute("SADD", key, b"crashed " + start)
                    self.execute("SREM", key, start)

    def execute(self, *command: Argument) -> Any:
        match to_bytes(command[:4]):
            case [b"EVALSHA", sha, *_] if not self.defers_steps and _name_of(sha) == "flows/defer":
                return 0
            case [b"EVALSHA", sha, *_] if (_name_of(sha) or "").startswith("actors/"):
                self._age_actor_keys()
                return self._execute_with_skipped_time(command)
            case [b"EVALSHA", sha, *_] if _is_fair_queue_script(sha):
                self._postpone_permits()
                reply = self._execute_with_skipped_time(command)
                if self.execute("EXISTS", limits.TASKS):
                    self.has_limited_tasks.set()
                return reply
            case [b"EVALSHA", sha, _, key] if (_name_of(sha) or "").startswith("idempotency/"):
                self._age(key.decode())
                return self._execute_with_skipped_time(command)
            case [b"EVALSHA", _, key_count, key] if int(key_count):
                self._age(key.decode())
                if key.startswith(claim_key("").encode()):
                    self._age(_LOCK + key.decode().removeprefix(claim_key("")))
                return super().execute(*command)
            case _:
                return super().execute(*command)

    def _execute_with_skipped_time(self, command: tuple[Argument, ...]) -> Any:
        self._skew_s = self._skipped_s()
        try:
            return super().execute(*command)
        finally:
            self._skew_s = 0.0

    def _postpone_permits(self) -> None:
        """Add the skipped time to the leases of permits, because workers renew them in real time."""
        shift_s = self._skipped_s() - self._permits_aged_s
        self._permits_aged_s += shift_s
        if shift_s:
            for expires, permit in list(self.database.collection("zset", limits.CLAIMS.encode()).order):
                self.execute("ZADD", limits.CLAIMS, expires + shift_s, permit)

    def _time(self) -> list[bytes]:
        """Return the reply to `TIME`. For actors, limits and idempotency keys, it includes the skipped time."""
        if not self._skew_s:
            return super()._time()
        now_us = round((self.database.now + self._skew_s) * 1e6)
        seconds, microseconds = divmod(now_us, 1_000_000)
        return [b"%d" % seconds, b"%d" % microseconds]

    def until_due_s(self, *prefixes: str) -> float:
        """Return the time until a schedule of the fair queues with one of these prefixes is due. It may be infinite."""
        waits_s = [wait_s for name, wait_s in self._schedule_waits().items() if name.startswith(prefixes)]
        return max(0.0, min((wait_s for wait_s in waits_s if wait_s > -UNSERVED_S), default=math.inf))

    def dismissed_tasks(self) -> list[tuple[bytes, float]]:
        """Return the ID of each dismissed or suspended task, and the time until it is due, which may be negative."""
        now = self.database.now + self._skipped_s()
        schedules = (self.database.collection("zset", name.encode()) for name in self.keys(f"{limits.DISMISSED}*"))
        return [(task_id, due - now) for schedule in schedules for due, task_id in schedule.order]

    def _schedule_waits(self) -> dict[str, float]:
        """Return the time until each schedule of the fair queues is due."""
        schedules = self.keys(f"{limits.READY}*") + self.keys(f"{limits.DISMISSED}*")
        now = self.database.now + self._skipped_s()
        return {name: float(self.execute("ZRANGE", name, 0, 0, "WITHSCORES")[1]) - now for name in schedules}

    def clock_moved(self) -> None:
        """Wake actors and fair queues, because workers' timers run in real time."""
        for service in self._actor_services():
            self.publish(actors.wake_channel(service), "{}")
        services = {name.decode().partition(" ")[0] for name in self.execute("HKEYS", limits.LIMITS)}
        for service, (schedule, wait_s) in product(services, self._schedule_waits().items() if services else ()):
            notification = limits.ScheduleDue(schedule, max(0.0, wait_s))
            self.publish(limits.CHANNEL + service, json.encode(notification).decode())

    def busy_actors(self, *, awaits: bool = False) -> list[str]:
        """Return the addresses of the actors that have messages. With `awaits`, include those with pending outcomes."""
        suffixes = self._suffixes(f"{actors.PREFIX}box:")
        if awaits:
            suffixes += self._suffixes(holder_key(actors.HOLDER))
        return [suffix.partition("\n")[0] for suffix in suffixes]

    def until_next_timer_s(self) -> float:
        """Return the time until an actor's timer is due. It is negative if one is overdue, and may be infinite."""
        keys = [f"{actors.PREFIX}timers:{service}" for service in self._actor_services()]
        due = [score for key in keys for score in self.execute("ZRANGE", key, 0, 0, "WITHSCORES")[1:]]
        return min(map(float, due), default=math.inf) / 1000 - self.database.now - self._skipped_s()

    def _actor_services(self) -> set[str]:
        return {path.decode().partition("/")[0] for path in self.execute("SMEMBERS", f"{actors.PREFIX}types")}

    def _age_actor_keys(self) -> None:
        """Age the idempotency keys of actors' messages by the skipped time."""
        shift_ms = math.ceil(self._skipped_s() * 1000) - self._keys_aged_ms
        if not shift_ms:
            return
        self._keys_aged_ms += shift_ms
        for key in self.keys(f"{actors.PREFIX}reply:*"):
            self.execute("PEXPIRE", key, self.execute("PTTL", key) - shift_ms)

    def _age(self, key: str) -> None:
        """Backdate an idempotency key to account for the time that the test has skipped.

        The key's expiry time is moved back by the amount of time that the test has skipped since the key was last used.
        """
        if not key.startswith((claim_key(""), _LOCK)):
            return
        seconds = self._skipped_s() - self._aged_s.get(key, 0.0)
        self._aged_s[key] = self._skipped_s()
        if not seconds or not self.execute("EXISTS", key):
            return
        self.execute("PEXPIRE", key, self.execute("PTTL", key) - round(seconds * 1000))


def _is_fair_queue_script(sha: bytes) -> bool:
    return (_name_of(sha) or "").rpartition("/")[0] == "limits"


def _name_of(sha: bytes) -> str | None:
    script = find_script(sha.decode())
    return script.name if script else None
