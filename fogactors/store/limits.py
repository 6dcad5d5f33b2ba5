"""Concurrency and rate limits for tasks.

A limit consists of permits (which are leases), the time of the next allowed start, and a waiting list. The list holds
only tickets that identify the waiting tasks. The tasks themselves stay in the broker, so none are lost if the store
loses its data. Rate limiting uses the generic cell rate algorithm (ITU-T I.371).

| Key | Type | Content |
|---|---|---|
| `fog:limit:state:<key>` | hash | The times described below, in seconds |
| `fog:limit:permits:<key>` | sorted set | Permit holders, scored by expiry time |
| `fog:limit:waiting:<key>` | sorted set | Tickets, all with a score of 0 |

`next_start` is the earliest start time that the rate limit allows. `moved` is the last time that a permit was acquired,
or that a permit became free while all permits were in use. `hurry_until` is the end of the current `HURRY_S` period.
`run_s` and `lag_s` are described in `PermitWait`.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct
from msgspec.structs import astuple

from fogactors.store.transport import LuaScript, Operations, transient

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
        key: The name of the limit. It must not contain line breaks.
        channel: The notification channel. When a waiting task should retry, `<key>\\n<ticket>` is published on it.
        ticket: The task's entry in the waiting list. Tickets are served in lexicographic order.
        holder: An identifier for the delivery.
        at_once: The number of permits. If 0, concurrency is unlimited and no permits are stored.
        interval_s: The minimum time between starts. If 0, the rate is unlimited.
        lease_s: How long a permit lasts without being renewed.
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
    """The reply to a permit request when the task must wait. Times are in seconds.

    Attributes:
        position: The number of tickets ahead of the task's ticket.
        retry_after_s: The time after which the task should retry, even if it has not been notified.
        rate_s: The time until the rate limit allows the next start.
        run_s: The average run time, or 0 if no run has finished yet.
        lag_s: The average time that a free permit stays unused before the next task acquires it.
        stalled_s: The time since a permit was last acquired or became free.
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

# The `#!lua` line makes Redis reject this script when memory is full. The renew and release scripts can still run,
# because their first write is a deletion.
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
        """Acquire a permit and return `None`, or add the ticket to the waiting list and return a `PermitWait`.

        Only the first ticket in the list can acquire a permit. If that ticket leaves a free permit unused for
        `SKIP_AFTER_S` seconds, a later ticket acquires the permit. The skipped tickets are removed from the list until
        their tasks retry. Repeating a successful call does not acquire a second permit. If `at_once` is 0, the repeated
        call waits for the next allowed start. This can lower the actual rate, but the limit is never exceeded.
        """
        # A rate limit with an interval under 1 s does not need to survive a restart.
        durable = permit.at_once > 0 or permit.interval_s >= 1
        reply = await self._run("acquire a permit", ACQUIRE, permit, durable=durable)
        return None if reply is None else PermitWait(reply[0], *map(float, reply[1:]))

    async def renew(self, permit: Permit) -> bool:
        """Extend a permit, and return whether it is still held. An expired permit is reacquired if the limit allows."""
        return bool(await self._run("renew a permit", _RENEW, permit, durable=False))

    async def release(self, permit: Permit, run_s: float) -> None:
        """Release a permit, or remove its ticket from the waiting list. This method is idempotent.

        `run_s` is the task's run time in seconds, or 0 if the task did not run.
        """
        await self._run("release a permit", _RELEASE, permit, run_s, durable=False)

    async def _run(self, operation: str, script: LuaScript, permit: Permit, *more: float, durable: bool) -> Any:
        keys = [prefix + permit.key for prefix in (STATE, _PERMITS, _WAITING)]
        args = [*astuple(permit), round(permit.keep_s * 1000), *more]
        return await self.transport.run(operation, script, keys, args, durable=durable)
