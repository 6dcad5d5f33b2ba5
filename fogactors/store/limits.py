"""The limits of tasks in the store: the protocol, and its implementations in memory and on Redis.

A limit has permits, which are leases, the time of its next start, and a waiting list. The list holds only tickets: the
tasks stay with the broker, so a store that loses its data loses no task. The rate follows the generic cell rate
algorithm (ITU-T I.371).

| key in Redis | type | content |
|---|---|---|
| `fog:limit:state:<key>` | hash | the times of `LimitState` |
| `fog:limit:permits:<key>` | sorted set | holders by expiry time |
| `fog:limit:waiting:<key>` | sorted set | tickets, all with the score 0 |
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec import Struct, field
from msgspec.structs import astuple

if TYPE_CHECKING:
    from fogactors.store.memory import Keyspace

# The clients work on the store's private state, as in `memory.py`.
# pyright: reportPrivateUsage=false

PASS_AFTER_S: Final = 2.0
"""How long a free permit is kept for the first ticket. Longer than a hand back takes."""
PASS_AGAIN_S: Final = 0.2
HURRY_S: Final = 15.0
"""The same, for `HURRY_S` after such a wait was in vain: many absent tasks must not cost `PASS_AFTER_S` each."""
STAGGER_S: Final = 0.1
"""Times the logarithm of a position: the extra wait by which the nearest ticket passes before those behind it."""
CATCH_UP_S: Final = 0.25
"""A start that is late by less than this does not move the next one, so that round trips do not lower the rate."""
KEEP_S: Final = 120.0
"""How long an unused limit is kept beyond its lease and its interval."""
LAG_S: Final = 0.05
"""The largest lag that counts for the mean. A longer one comes from an absent task, not from round trips."""
SMOOTHING: Final = 0.1
"""The weight of the last value in a mean."""


class Permit(Struct, frozen=True):
    """The right of one delivery to run under a limit, or the request for it.

    Attributes:
        key: the limit; without line breaks.
        channel: gets the notice `<key>\\n<ticket>` when that ticket should ask again.
        ticket: identifies the task. Tickets are served in their order as text.
        holder: identifies the delivery.
        at_once: the number of permits; 0: any number, and none is stored.
        interval_s: the time between two starts; 0: any rate.
        lease_s: how long a permit lasts without a renewal.
    """

    key: str
    channel: str
    ticket: str
    holder: str
    at_once: int
    interval_s: float
    lease_s: float

    @property
    def keep_s(self) -> float:
        return self.lease_s + self.interval_s + KEEP_S


class Wait(Struct, frozen=True):
    """The answer to a task that may not start yet. Times are in seconds.

    Attributes:
        position: the number of tickets before its own.
        again_s: when the answer may change without a notice.
        rate_s: when the rate allows the next start.
        run_s: the mean run time; 0 while no run has ended.
        lag_s: the mean time that a free permit waits for its task.
        stalled_s: for how long no permit was taken or became free.
    """

    position: int
    again_s: float
    rate_s: float
    run_s: float
    lag_s: float
    stalled_s: float


class Limits(Protocol):
    """The limits of all tasks. Every method raises `StoreUnavailable`."""

    async def acquire(self, permit: Permit) -> Wait | None:
        """Take a permit and return `None`, or put the ticket on the waiting list.

        Only the first ticket gets a permit. If it leaves one unused for `PASS_AFTER_S`, a later one gets it, and those
        before it leave the list until they ask again. A repeated call takes no second permit; without `at_once` it
        waits for another start, which errs on the slow side.
        """
        ...

    async def renew(self, permit: Permit) -> bool:
        """Extend a permit, or replace an expired one if one is free. Return whether the holder has one now."""
        ...

    async def release(self, permit: Permit, run_s: float) -> None:
        """Give up a permit or a position on the list. Idempotent. `run_s`: seconds that the task ran, or 0."""
        ...


# -- in memory


class LimitState(Struct):
    """One limit in memory, with Unix times, so that it can be saved.

    Attributes:
        permits: the expiry time by holder.
        next_start: the earliest start that the rate allows.
        moved: when a permit was last taken, or became free after all were taken.
        run_s: the mean run time.
        lag_s: see `Wait`.
        hurry_until: the end of `HURRY_S`.
    """

    permits: dict[str, float] = field(default_factory=dict[str, float])
    next_start: float = 0.0
    moved: float = 0.0
    run_s: float = 0.0
    lag_s: float = 0.0
    hurry_until: float = 0.0

    def is_full(self, at_once: int) -> bool:
        return 0 < at_once <= len(self.permits)

    def free_s(self, now: float) -> float:
        """Return for how long a start has been possible, if a permit is free. Negative while the rate forbids it."""
        return now - max(self.moved, self.next_start)

    def start(self, now: float, interval_s: float, *, has_passed: bool, has_backlog: bool) -> None:
        if has_backlog:
            self.lag_s += (min(self.free_s(now), LAG_S) - self.lag_s) * SMOOTHING
        if has_passed and now >= self.hurry_until:
            self.hurry_until = now + HURRY_S
        self.moved = now
        self.next_start = (self.next_start if now - self.next_start < CATCH_UP_S else now) + interval_s


class MemoryLimits:
    """One client's access to the limits of a `Keyspace`. Implements `Limits`."""

    def __init__(self, store: Keyspace, reach: Callable[..., Awaitable[object]]) -> None:
        self._store = store
        self._reach = reach

    async def acquire(self, permit: Permit) -> Wait | None:
        await self._reach(storing=True)
        state, waiting = self._load(permit)
        if permit.holder not in state.permits:
            position = bisect_left(waiting, permit.ticket)
            if waiting[position : position + 1] != [permit.ticket]:
                waiting.insert(position, permit.ticket)
            if (wait := self._wait(permit, state, position)) is not None:
                self._store._tickets.put(permit.key, waiting, permit.keep_s)
                return wait
            del waiting[: position + 1]
            state.start(self._now(), permit.interval_s, has_passed=position > 0, has_backlog=bool(waiting))
        if permit.at_once:
            state.permits[permit.holder] = self._real_now() + permit.lease_s
        self._save(permit, state, waiting)
        self._call_next(permit, state, waiting)
        if permit.at_once or permit.interval_s >= 1:  # a shorter interval is over before a restart is
            await self._store.saved()
        return None

    async def renew(self, permit: Permit) -> bool:
        await self._reach()
        state, waiting = self._load(permit)
        if permit.holder not in state.permits and state.is_full(permit.at_once):
            return False
        state.permits[permit.holder] = self._real_now() + permit.lease_s
        self._save(permit, state, waiting)
        return True

    async def release(self, permit: Permit, run_s: float) -> None:
        await self._reach()
        state, waiting = self._load(permit)
        position = bisect_left(waiting, permit.ticket)
        if permit.holder in state.permits:
            self._free(permit, state, permit.holder)
            if run_s:
                state.run_s += (run_s - state.run_s) * (SMOOTHING if state.run_s else 1)
        elif waiting[position : position + 1] == [permit.ticket]:
            del waiting[position]
        self._save(permit, state, waiting)
        self._call_next(permit, state, waiting)

    def _wait(self, permit: Permit, state: LimitState, position: int) -> Wait | None:
        now = self._now()
        rate_s = max(0.0, state.next_start - now)
        if state.is_full(permit.at_once):
            again_s = min(state.permits.values()) - self._real_now()
        else:
            again_s = rate_s
            if position:
                patience_s = PASS_AGAIN_S if now < state.hurry_until else PASS_AFTER_S
                again_s = patience_s + STAGGER_S * math.log(position) - state.free_s(now)
            if again_s <= 0 or (not position and self._store.skip(rate_s)):
                return None
        return Wait(position, again_s, rate_s, state.run_s, state.lag_s, now - state.moved)

    def _load(self, permit: Permit) -> tuple[LimitState, list[str]]:
        state, now = self._store._limits.get(permit.key), self._real_now()
        if state is None:
            self._store._limits.put(permit.key, state := LimitState(moved=self._now()), permit.keep_s)
        for holder in [holder for holder, expires in state.permits.items() if expires <= now]:
            self._free(permit, state, holder)
        return state, self._store._tickets.get(permit.key) or []

    def _free(self, permit: Permit, state: LimitState, holder: str) -> None:
        if state.is_full(permit.at_once):
            state.moved = self._now()
        del state.permits[holder]

    def _save(self, permit: Permit, state: LimitState, waiting: list[str]) -> None:
        self._store._limits.put(permit.key, state, permit.keep_s)
        self._store._tickets.put(permit.key, waiting, permit.keep_s)

    def _call_next(self, permit: Permit, state: LimitState, waiting: list[str]) -> None:
        if waiting and not state.is_full(permit.at_once):
            self._store.publish(permit.channel, f"{permit.key}\n{waiting[0]}")

    def _real_now(self) -> float:
        """Return the time of leases, which are renewed in real time even in a test that skips delays."""
        return self._store._clock() + self._store._epoch

    def _now(self) -> float:
        return self._real_now() + self._store.skipped_s()


# -- on Redis

_LOAD: Final = """
-- KEYS: state, permits, waiting. ARGV: the fields of `Permit`, and how long to keep the keys in ms.
local state, permits, waiting = unpack(KEYS)
local key, channel, ticket, holder = unpack(ARGV)
local at_once, interval, lease = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7])
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
local known = redis.call('HMGET', state, 'next_start', 'moved', 'run_s', 'lag_s', 'hurry_until')
local next_start, moved, run = tonumber(known[1]) or 0, tonumber(known[2]) or now, tonumber(known[3]) or 0
local lag, hurry = tonumber(known[4]) or 0, tonumber(known[5]) or 0

local function is_full() return at_once > 0 and redis.call('ZCARD', permits) >= at_once end
local function save()
  redis.call('HSET', state, 'next_start', next_start, 'moved', moved, 'run_s', run, 'lag_s', lag, 'hurry_until', hurry)
  for _, each in ipairs(KEYS) do redis.call('PEXPIRE', each, ARGV[8]) end
end
local function call_next()
  local first = redis.call('ZRANGE', waiting, 0, 0)[1]
  if first and not is_full() then redis.call('PUBLISH', channel, key .. '\\n' .. first) end
end

local was_full = is_full()
if redis.call('ZREMRANGEBYSCORE', permits, '-inf', now) > 0 and was_full then moved = now end
local is_held = redis.call('ZSCORE', permits, holder)
"""

# With this first line a full Redis refuses the whole script. The other two go on, because they begin by deleting.
_ACQUIRE: Final = f"""#!lua{_LOAD}
-- Returns nil, or the fields of `Wait`; times as text, because Redis would cut numbers to integers.
if not is_held then
  redis.call('ZADD', waiting, 0, ticket)
  local position, rate = redis.call('ZRANK', waiting, ticket), math.max(0, next_start - now)
  local again, free = rate, now - math.max(moved, next_start)
  if is_full() then
    again = redis.call('ZRANGE', permits, 0, 0, 'WITHSCORES')[2] - now
  elseif position > 0 then
    again = (now < hurry and {PASS_AGAIN_S} or {PASS_AFTER_S}) + {STAGGER_S} * math.log(position) - free
  end
  if again > 0 then
    save()
    return {{position, tostring(again), tostring(rate), tostring(run), tostring(lag), tostring(now - moved)}}
  end
  redis.call('ZREMRANGEBYRANK', waiting, 0, position)
  if redis.call('EXISTS', waiting) == 1 then lag = lag + (math.min(free, {LAG_S}) - lag) * {SMOOTHING} end
  if position > 0 and now >= hurry then hurry = now + {HURRY_S} end
  moved, next_start = now, (now - next_start < {CATCH_UP_S} and next_start or now) + interval
end
if at_once > 0 then redis.call('ZADD', permits, now + lease, holder) end
save()
call_next()
"""

_RENEW: Final = f"""{_LOAD}
if not is_held and is_full() then return 0 end
redis.call('ZADD', permits, now + lease, holder)
save()
return 1
"""

_RELEASE: Final = f"""{_LOAD}
local ran = tonumber(ARGV[9])
if is_held then
  if is_full() then moved = now end
  redis.call('ZREM', permits, holder)
  if ran > 0 then run = run + (ran - run) * (run > 0 and {SMOOTHING} or 1) end
else
  redis.call('ZREM', waiting, ticket)
end
save()
call_next()
"""


class RedisLimits:
    """Implements `Limits`. `run` runs a script: it takes its purpose, its text, its keys and its arguments."""

    def __init__(self, run: Callable[[str, str, list[str], list[Any]], Awaitable[Any]]) -> None:
        self._run = run

    async def acquire(self, permit: Permit) -> Wait | None:
        answer = await self._call("acquire a permit", _ACQUIRE, permit)
        return None if answer is None else Wait(answer[0], *map(float, answer[1:]))

    async def renew(self, permit: Permit) -> bool:
        return bool(await self._call("renew a permit", _RENEW, permit))

    async def release(self, permit: Permit, run_s: float) -> None:
        await self._call("release a permit", _RELEASE, permit, run_s)

    async def _call(self, what: str, script: str, permit: Permit, *more: float) -> Any:
        keys = [f"fog:limit:{kind}:{permit.key}" for kind in ("state", "permits", "waiting")]
        return await self._run(what, script, keys, [*astuple(permit), round(permit.keep_s * 1000), *more])
