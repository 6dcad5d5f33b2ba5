"""Concurrency and rate limits of tasks.

A limit has permits, which are leases, the time of its next start, and a waiting list. The list holds only tickets: the
tasks stay with the broker, so a store that loses its data loses no task. The rate follows the generic cell rate
algorithm (ITU-T I.371).

| key in Redis | type | content |
|---|---|---|
| `fog:limit:state:<key>` | hash | the times below, in seconds |
| `fog:limit:permits:<key>` | sorted set | holders by expiry time |
| `fog:limit:waiting:<key>` | sorted set | tickets, all with the score 0 |

`next_start` is the earliest start that the rate allows. `moved` is when a permit was last acquired, or became free
after all were in use. `hurry_until` is the end of `HURRY_S`. `run_s` and `lag_s` are described in `PermitWait`.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct
from msgspec.structs import astuple

from fogactors.store.transport import LuaScript, Operations, transient

SKIP_AFTER_S: Final = 2.0
"""How long a free permit is kept for the first ticket. This is longer than a requeue takes."""
SKIP_NEXT_S: Final = 0.2
HURRY_S: Final = 15.0
"""For this long after a ticket is skipped, `SKIP_NEXT_S` applies, so that many absent tasks do not stall the list."""
STAGGER_S: Final = 0.1
"""An extra wait, multiplied by the logarithm of a ticket's position, so that earlier tickets are served first."""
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
        channel: gets the notification `<key>\\n<ticket>` when that ticket should ask again.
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


class PermitWait(Struct, frozen=True):
    """The reply to a task that may not start yet. Times are in seconds.

    Attributes:
        position: the number of tickets before its own.
        retry_after_s: when the reply may change without a notification.
        rate_s: when the rate allows the next start.
        run_s: the mean run time; 0 while no run has finished.
        lag_s: the mean time that a free permit waits for its task.
        stalled_s: for how long no permit was taken or became free.
    """

    position: int
    retry_after_s: float
    rate_s: float
    run_s: float
    lag_s: float
    stalled_s: float


STATE: Final = "fog:limit:state:"
_PERMITS: Final = "fog:limit:permits:"
_WAITING: Final = transient("fog:limit:waiting:")  # Waiting tasks repeat their requests after a restart.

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

# With this first line a full Redis rejects the whole script. The other two still run, because they delete first.
ACQUIRE: Final = LuaScript(f"""#!lua{_LOAD}
-- Returns nil, or the fields of `PermitWait`; times as text, because Redis would truncate numbers to integers.
if not is_held then
  redis.call('ZADD', waiting, 0, ticket)
  local position, rate = redis.call('ZRANK', waiting, ticket), math.max(0, next_start - now)
  local again, free = rate, now - math.max(moved, next_start)
  if is_full() then
    again = redis.call('ZRANGE', permits, 0, 0, 'WITHSCORES')[2] - now
  elseif position > 0 then
    again = (now < hurry and {SKIP_NEXT_S} or {SKIP_AFTER_S}) + {STAGGER_S} * math.log(position) - free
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
""")

_RENEW: Final = LuaScript(f"""{_LOAD}
if not is_held and is_full() then return 0 end
redis.call('ZADD', permits, now + lease, holder)
save()
return 1
""")

_RELEASE: Final = LuaScript(f"""{_LOAD}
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
""")


class LimitStore(Operations):
    """The permits and waiting lists of all limits.

    In the embedded store, renewals and releases do not wait for the journal, so running tasks keep their permits while
    the disk is full.
    """

    async def acquire(self, permit: Permit) -> PermitWait | None:
        """Take a permit and return `None`, or put the ticket on the waiting list.

        Only the first ticket gets a permit. If it leaves one unused for `SKIP_AFTER_S`, a later one gets it, and those
        before it leave the list until they ask again. A repeated call takes no second permit; without `at_once` it
        waits for another start, which errs on the slow side.
        """
        durable = permit.at_once > 0 or permit.interval_s >= 1  # A shorter interval passes during a restart.
        reply = await self._run("acquire a permit", ACQUIRE, permit, durable=durable)
        return None if reply is None else PermitWait(reply[0], *map(float, reply[1:]))

    async def renew(self, permit: Permit) -> bool:
        """Extend a permit, or replace an expired one if one is free. Return whether the holder has one now."""
        return bool(await self._run("renew a permit", _RENEW, permit, durable=False))

    async def release(self, permit: Permit, run_s: float) -> None:
        """Release a permit or a position on the list. Idempotent. `run_s`: seconds that the task ran, or 0."""
        await self._run("release a permit", _RELEASE, permit, run_s, durable=False)

    async def _run(self, operation: str, script: LuaScript, permit: Permit, *more: float, durable: bool) -> Any:
        keys = [prefix + permit.key for prefix in (STATE, _PERMITS, _WAITING)]
        args = [*astuple(permit), round(permit.keep_s * 1000), *more]
        return await self.transport.run(operation, script, keys, args, durable=durable)
