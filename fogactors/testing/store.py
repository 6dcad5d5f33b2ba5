"""The in-memory store used by the test kit."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, Final, Literal

from msgspec import json

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.features.actors import store as actors
from fogactors.store.holds import holder_key
from fogactors.store.idempotency import SHARD_PREFIX, claim_key, compact_location
from fogactors.store.leases import fence_key
from fogactors.store.results import attempt_key, result_key
from fogactors.store.scripts import find_script
from fogactors.store.transport import Argument, to_bytes
from fogactors.util.clock import monotonic
from fogactors.wire.codec import decode
from fogactors.wire.messages import TaskResult

_RATE: Final = "fog:limit:state:"
_LOCK: Final = "fog:unique:lock:"


class KitKeyspace(Keyspace):
    """A keyspace for tests, with additional methods for inspecting its contents.

    When a test skips time, rate limits, idempotency keys and actor timers age accordingly. Everything else expires in
    real time, because leases and heartbeats are renewed in real time.

    Args:
        clock: Returns monotonic seconds.
        skipped_s: Returns the total number of seconds that the test has skipped.
        skip: Called with the number of seconds that a rate-limited task must wait. Returns whether the wait was
            skipped.
        defers_steps: Whether flow steps may wait for their delays in the store, where time cannot be skipped.
    """

    __slots__ = (
        "_aged_s",
        "_keys_aged_ms",
        "_monotonic",
        "_rate_waits",
        "_skew_s",
        "_skip",
        "_skipped_s",
        "defers_steps",
        "has_rate_waits",
    )

    def __init__(
        self,
        clock: Callable[[], float] = monotonic,
        *,
        skipped_s: Callable[[], float] = lambda: 0.0,
        skip: Callable[[float], bool] = lambda _: False,
        defers_steps: bool = True,
    ) -> None:
        super().__init__(clock)
        self.defers_steps = defers_steps
        self._monotonic = clock
        self._skipped_s = skipped_s
        self._skip = skip
        self._keys_aged_ms = 0
        self._skew_s = 0.0
        self._aged_s: dict[str, float] = {}
        self._rate_waits: dict[tuple[bytes, bytes], float] = {}
        """The time of the next allowed start, for the channel and key of each rate limit that a task is waiting for."""
        self.has_rate_waits = asyncio.Event()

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
            case [b"EVALSHA", sha, _, key] if (_name_of(sha) or "").startswith("idempotency/"):
                self._age(key.decode())
                return self._execute_with_skipped_time(command)
            case [b"EVALSHA", sha, key_count, key] if int(key_count):
                self._age(key.decode())
                if key.startswith(claim_key("").encode()):
                    self._age(_LOCK + key.decode().removeprefix(claim_key("")))
                reply = super().execute(*command)
                if reply and _name_of(sha) == "limits/acquire":
                    return self._after_acquire(command, reply)
                return reply
            case _:
                return super().execute(*command)

    def _execute_with_skipped_time(self, command: tuple[Argument, ...]) -> Any:
        self._skew_s = self._skipped_s()
        try:
            return super().execute(*command)
        finally:
            self._skew_s = 0.0

    def _after_acquire(self, command: tuple[Argument, ...], reply: Any) -> Any:
        """If a task must wait for a rate limit, either skip the wait and repeat the command, or record the wait."""
        position, retry_after_s, rate_s = map(float, reply[:3])
        if position == 0 and retry_after_s == rate_s and self._skip(rate_s):
            return self.execute(*command)
        if rate_s:
            _, limit_key, _, channel = to_bytes(command[5:9])
            self._rate_waits[channel, limit_key] = self._skewed_now() + rate_s
            self.has_rate_waits.set()
        return reply

    def _time(self) -> list[bytes]:
        """Return the reply to `TIME`. In scripts for actors and idempotency keys, it includes the skipped time."""
        if not self._skew_s:
            return super()._time()
        now_us = round((self.database.now + self._skew_s) * 1e6)
        seconds, microseconds = divmod(now_us, 1_000_000)
        return [b"%d" % seconds, b"%d" % microseconds]

    def until_next_start_s(self) -> float:
        """Return the time until a rate limit lets a waiting task start, or infinity if no task is waiting for one."""
        return max(0.0, min(self._rate_waits.values(), default=math.inf) - self._skewed_now())

    def clock_moved(self) -> None:
        """Wake actors and the tasks whose rate limit allows a start, because workers' timers run in real time."""
        for service in self._actor_services():
            self.publish(actors.wake_channel(service), "{}")
        for (channel, key), due in list(self._rate_waits.items()):
            if due <= self._skewed_now():
                del self._rate_waits[channel, key]
                self.execute("PUBLISH", channel, json.encode({"subject": key.decode()}))
        if not self._rate_waits:
            self.has_rate_waits.clear()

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

    def _skewed_now(self) -> float:
        return self._monotonic() + self._skipped_s()

    def _age(self, key: str) -> None:
        """Backdate a rate limit key or an idempotency key to account for the time that the test has skipped.

        The key's timestamps are moved back by the amount of time that the test has skipped since the key was last used.
        """
        if not key.startswith((_RATE, claim_key(""), _LOCK)):
            return
        seconds = self._skipped_s() - self._aged_s.get(key, 0.0)
        self._aged_s[key] = self._skipped_s()
        if not seconds or not self.execute("EXISTS", key):
            return
        if key.startswith(_RATE):
            fields = self.database.collection("hash", key.encode()).fields
            for name in (b"next_start", b"moved", b"hurry_until"):
                fields[name] = repr(float(fields[name]) - seconds).encode()
        else:
            self.execute("PEXPIRE", key, self.execute("PTTL", key) - round(seconds * 1000))


def _name_of(sha: bytes) -> str | None:
    script = find_script(sha.decode())
    return script.name if script else None
