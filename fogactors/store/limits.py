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

from fogactors.messages import GUARANTEE_EVERY, PRIORITIES, LimitBacklog
from fogactors.store.budget import FIXED_SHARE
from fogactors.store.damage import CHECKED
from fogactors.store.flows import END
from fogactors.store.results import CANCELLED
from fogactors.store.transport import LuaScript, Operations, transient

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
_RULE: Final = transient("fog:limit:rule:")
_WAITING: Final = transient("fog:limit:waiting:")
_TICKETS: Final = transient("fog:limit:tickets:")
_NAMES: Final = transient("fog:limit:names")
_KEYS: Final = "fog:limit:keys:"
_KEYED: Final = "fog:limit:keyed"

_LIMIT: Final = f"""{CHECKED}
local NAMES, KEEP_LIST = '{_NAMES}', {MAX_RECHECK_S + KEEP_S}
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
local rule, waiting, tickets

local function select_limit(name)
  rule, waiting, tickets = '{_RULE}' .. name, '{_WAITING}' .. name, '{_TICKETS}' .. name
end
local function first_from(text) return checked('ZRANGE', waiting, '[' .. text, '+', 'BYLEX', 'LIMIT', 0, 1)[1] end
local function rank_from(text)
  local first = first_from(text)
  return first and checked('ZRANK', waiting, first) or checked('ZCARD', waiting)
end
local function keep_list(name)
  checked('ZREMRANGEBYSCORE', NAMES, '-inf', now)
  checked('ZADD', NAMES, now + KEEP_LIST, name)
  for _, each in ipairs({{NAMES, rule, waiting, tickets}}) do redis.call('PEXPIRE', each, KEEP_LIST * 1000) end
end

-- Converts a key's next start time to the current interval, so that a changed rate counts from the last start.
-- The result is capped, because the store's clock may have been set back since the last start.
local function rescale(next_start, old_interval, interval)
  if not next_start then return 0 end
  return math.min(next_start + (interval - old_interval), now + interval)
end
"""

_LOAD: Final = f"""{_LIMIT}
-- KEYS: state, permits. ARGV: name, key, entry, channel, holder, at_once, interval, lease.
local state, permits = unpack(KEYS)
local name, key, entry, channel, holder = unpack(ARGV)
local at_once, interval, lease = tonumber(ARGV[6]), tonumber(ARGV[7]), tonumber(ARGV[8])
local hash = string.match(entry, '^%S*')
local needs_permit = at_once > 0
select_limit(name)

local announced = checked('HMGET', rule, 'until', 'at_once', 'interval', 'changed')
local has_rule = now < (tonumber(announced[1]) or 0)
if has_rule then at_once, interval = tonumber(announced[2]), tonumber(announced[3]) end

local known = checked('HMGET', state, 'next_start', 'interval', 'moved', 'run_s', 'lag_s', 'hurry_until',
  'skipped0', 'skipped1', 'skipped2')
local next_start, moved = rescale(known[1], known[2], interval), tonumber(known[3]) or now
local run, lag, hurry = tonumber(known[4]) or 0, tonumber(known[5]) or 0, tonumber(known[6]) or 0
local LAST_LEVEL, MAX_SKIPS = {len(PRIORITIES) - 1}, {GUARANTEE_EVERY - 1}
local skipped = {{}}
for level = 0, LAST_LEVEL do skipped[level] = tonumber(known[7 + level]) or 0 end

local function is_full() return at_once > 0 and checked('ZCARD', permits) >= at_once end
local function keep_until(target, time)
  redis.call('PEXPIRE', target, math.ceil((math.max(0, time - now) + lease + {KEEP_S}) * 1000))
end
-- Adds a member to `_KEYS` or `_KEYED`, and returns the highest score.
local function add_to_index(index, member, time)
  checked('ZREMRANGEBYSCORE', index, '-inf', now - lease - {KEEP_S})
  checked('ZADD', index, time, member)
  local last = tonumber(checked('ZRANGE', index, -1, -1, 'WITHSCORES')[2])
  keep_until(index, last)
  return last
end
local function save()
  checked('HSET', state, 'next_start', next_start, 'interval', interval, 'moved', moved, 'run_s', run, 'lag_s', lag,
    'hurry_until', hurry, 'skipped0', skipped[0], 'skipped1', skipped[1], 'skipped2', skipped[2])
  for _, each in ipairs(KEYS) do keep_until(each, hash == '' and now + interval or next_start) end
  if hash == '' then return end
  add_to_index('{_KEYED}', name, add_to_index('{_KEYS}' .. name, hash, math.max(now, next_start)))
end

local function level_of(other) return tonumber(string.sub(other, #hash + 2, #hash + 2)) end
local function drop(other)
  checked('ZREM', waiting, other)
  checked('ZREM', tickets, other)
end
local function is_dead(other)
  if (tonumber(checked('ZSCORE', tickets, other)) or 0) <= now then return true end
  local task = string.match(other, '^%S* %d %S+ (.+)$') or ''
  if type(redis.pcall('ZSCORE', '{CANCELLED}', task)) == 'string' then return true end
  local flow = string.match(task, '^0:(.+%.flow)%.%d+$')
  return flow and (not checked('ZSCORE', 'fog:flow:due', flow) or redis.pcall('HGET', 'fog:flow:' .. flow, '{END}'))
end

-- Removes another task's entry if that task will never run. Returns whether it did.
local pruned = 0
local function prune(other)
  if other == entry or pruned >= {PRUNE} or not is_dead(other) then return false end
  drop(other)
  pruned = pruned + 1
  return true
end

-- Returns the entry whose turn it is, and the first entry of each level. As in the queues, the highest priority goes
-- first unless another one has been skipped too often.
local function next_entry()
  local heads, chosen, level = {{}}, nil, 0
  while level <= LAST_LEVEL do
    local first = first_from(hash .. ' ' .. level)
    if not first or string.match(first, '^%S*') ~= hash then break end
    if not prune(first) then
      level = level_of(first)
      heads[level] = first
      if not chosen or (skipped[level] >= MAX_SKIPS and skipped[level] > skipped[chosen]) then chosen = level end
      level = level + 1
    end
  end
  return chosen and heads[chosen], heads
end
local function call_next()
  local first = not is_full() and next_entry()
  if first then redis.call('PUBLISH', channel, key .. '\\n' .. string.sub(first, #hash + 2)) end
end

local was_full = is_full()
if checked('ZREMRANGEBYSCORE', permits, '-inf', now) > 0 and was_full then moved = now end
local is_held = checked('ZSCORE', permits, holder)
"""

# The `#!lua` line makes Redis reject this script when memory is full. The other scripts can still run, because their
# first write is a deletion.
ACQUIRE: Final = LuaScript(f"""#!lua{_LOAD}{FIXED_SHARE}
-- ARGV[9]: the time until the task's deadline, or 0.
-- Returns nil, or the fields of `PermitWait`; times as text, because Redis would truncate numbers to integers.
local level = level_of(entry)

local function position_of(turn, heads)
  if turn == entry then return 0 end
  local start = checked('ZRANK', waiting, heads[level])
  local same, higher = checked('ZRANK', waiting, entry) - start, start - rank_from(hash .. ' ')
  return math.max(1, same + math.min(higher, math.max(0, MAX_SKIPS * (same + 1) - skipped[level])))
end

-- Dead tickets that follow a live ticket would inflate a position, and send the task to a delay queue for too long.
local function prune_middle()
  local first = rank_from(hash .. ' ')
  repeat
    local middle = math.floor((first + checked('ZRANK', waiting, entry)) / 2)
  until not prune(checked('ZRANGE', waiting, middle, middle)[1])
end

-- Returns whether this limit may add to its sorted set. `names` lists the limits that have a set with this prefix.
local function has_room(names, prefix, share, bytes, factor)
  local own, total = checked('ZCARD', prefix .. name), 0
  if own == 0 then return true end
  for _, each in ipairs(checked('ZRANGE', names, 0, -1)) do total = total + checked('ZCARD', prefix .. each) end
  return own * bytes < factor * rest_of_share(share, total * bytes)
end

-- Makes room for the state of a new key. If there is none, returns the time until a state can be evicted.
local function admit_key()
  local index, bytes = '{_KEYS}' .. name, redis.REDIS_VERSION and {STATE_BYTES} or {EMBEDDED_STATE_BYTES}
  if has_room('{_KEYED}', '{_KEYS}', {KEY_SHARE}, bytes, 1) then return end
  -- Evicting two states for each new one shrinks a limit that exceeds its share.
  local oldest = checked('ZRANGE', index, 0, 1, 'WITHSCORES')
  if tonumber(oldest[2]) > now then return oldest[2] - now end
  for i = 1, #oldest, 2 do
    if tonumber(oldest[i + 1]) <= now then
      redis.call('PEXPIRE', '{STATE}' .. name .. ' ' .. oldest[i], 0)
      checked('ZREM', index, oldest[i])
    end
  end
end

-- Stores the task's ticket, and returns the last two fields of `PermitWait`.
local function enlist(position)
  local count = checked('ZCARD', tickets)
  -- A task near the front of its key is delayed only if the workers are holding too many tasks with other keys.
  local ahead = position < {FRONT} and count or position
  local recheck = math.min(math.max(ahead / {RECHECK_PER_S}, {MIN_RECHECK_S}), {MAX_RECHECK_S})
  local ttl, deadline = recheck + {RENEW_WITHIN_S}, tonumber(ARGV[9])
  local factor = position < math.min({FRONT}, count / 2) and 2 or 1 -- Leave room for tasks with a higher priority.
  if checked('ZSCORE', tickets, entry) or has_room(NAMES, '{_TICKETS}', {TICKET_SHARE}, {TICKET_BYTES}, factor) then
    checked('ZADD', tickets, now + (deadline > 0 and math.min(ttl, deadline) or ttl), entry)
  else
    drop(entry)
    checked('HSET', rule, 'partial_until', now + ttl)
  end
  if not has_rule then checked('HSET', rule, 'at_once', at_once, 'interval', interval) end
  keep_list(name)
  return recheck, count
end

-- Removes the entries that missed their turn from the waiting list. They are added again when their tasks retry.
local function skip(turn, heads)
  local first, other = checked('ZRANK', waiting, heads[level]), level_of(turn)
  checked('ZREMRANGEBYRANK', waiting, first, checked('ZRANK', waiting, entry))
  if other ~= level and now < hurry then
    checked('ZREMRANGEBYRANK', waiting, checked('ZRANK', waiting, turn), rank_from(hash .. ' ' .. other + 1) - 1)
  end
  checked('ZREM', waiting, turn)
  if now >= hurry then hurry = now + {HURRY_S} end
end

if not is_held then
  for _, other in ipairs(checked('ZRANGE', tickets, '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)) do drop(other) end
  checked('ZADD', waiting, 0, entry)
  local turn, heads = next_entry()
  local position, rate = position_of(turn, heads), math.max(0, next_start - now)
  if position >= {FRONT} then
    prune_middle()
    position = position_of(turn, heads)
  end
  local again, free = rate, now - math.max(moved, next_start, tonumber(announced[4]) or 0)
  local until_room = hash ~= '' and not known[1] and admit_key()
  if until_room then -- Retry at least once per recheck, because other limits may free their memory.
    rate = math.min(until_room, {MIN_RECHECK_S})
    again = rate + {SKIP_NEXT_S}
  elseif pruned >= {PRUNE} then -- The position is not known yet, so keep the task in its worker and let it retry.
    position, again, rate = 0, 0.001, 0
  elseif is_full() then
    again = checked('ZRANGE', permits, 0, 0, 'WITHSCORES')[2] - now
  elseif position > 0 then
    again = (now < hurry and {SKIP_NEXT_S} or {SKIP_AFTER_S}) + {STAGGER_S} * math.log(position) - free
  end
  if again > 0 then
    local recheck, total = enlist(position)
    if not until_room then save() end
    if pruned > 0 and turn ~= entry then call_next() end
    local reply = {{position, again, rate, run, lag, now - moved, at_once, interval, recheck, total}}
    for i, number in ipairs(reply) do reply[i] = tostring(number) end
    return reply
  end
  if position > 0 then skip(turn, heads) end
  drop(entry)
  for each = 0, LAST_LEVEL do skipped[each] = each ~= level and heads[each] and skipped[each] + 1 or 0 end
  if redis.call('EXISTS', waiting) == 1 then lag = lag + (math.min(free, {LAG_S}) - lag) * {SMOOTHING} end
  moved, next_start = now, (now - next_start < {CATCH_UP_S} and next_start or now) + interval
end
if needs_permit then checked('ZADD', permits, now + lease, holder) end
save()
call_next()
""")

_RENEW: Final = LuaScript(f"""{_LOAD}
if not is_held and is_full() then return 0 end
checked('ZADD', permits, now + lease, holder)
save()
return 1
""")

_RELEASE: Final = LuaScript(f"""{_LOAD}
local ran = tonumber(ARGV[9])
if is_held then
  if is_full() then moved = now end
  checked('ZREM', permits, holder)
  if ran > 0 then run = run + (ran - run) * (run > 0 and {SMOOTHING} or 1) end
else
  drop(entry)
  next_entry() -- Tasks are often cancelled together, so remove the dead tickets even if no permit is free.
end
if is_held or known[1] then save() end
call_next()
""")

_RENEW_TICKETS: Final = LuaScript(f"""{_LIMIT}
-- ARGV: name, and then pairs of an entry and its time to live. Returns the entries that have no ticket.
select_limit(ARGV[1])
keep_list(ARGV[1])
local missing = {{}}
for i = 2, #ARGV, 2 do
  if checked('ZSCORE', tickets, ARGV[i]) then
    checked('ZADD', tickets, now + ARGV[i + 1], ARGV[i])
    checked('ZADD', waiting, 0, ARGV[i])
  else
    missing[#missing + 1] = ARGV[i]
  end
end
redis.call('PEXPIRE', waiting, KEEP_LIST * 1000)
return missing
""")

_ANNOUNCE: Final = LuaScript(f"""{_LIMIT}
-- ARGV: channel, owner, the owner's uptime, the time to live, and then the name, at_once and interval of each task.
-- Returns the number of tasks that have a limit or a backlog.
checked('ZREMRANGEBYSCORE', NAMES, '-inf', now)
local owner, since, count = ARGV[2], now - ARGV[3], 0
for i = 5, #ARGV, 3 do
  local name, at_once, interval = ARGV[i], tonumber(ARGV[i + 1]), tonumber(ARGV[i + 2])
  select_limit(name)
  if at_once > 0 or interval > 0 or checked('ZRANGE', tickets, now, '+inf', 'BYSCORE', 'LIMIT', 0, 1)[1] then
    count = count + 1
    local old = checked('HMGET', rule, 'owner', 'since', 'until', 'at_once', 'interval')
    if old[1] == owner or since >= (tonumber(old[2]) or 0) or now >= (tonumber(old[3]) or 0) then
      checked('HSET', rule, 'owner', owner, 'since', since, 'until', now + ARGV[4], 'at_once', at_once,
        'interval', interval)
      redis.call('PEXPIRE', rule, KEEP_LIST * 1000)
      if old[4] and (tonumber(old[4]) ~= at_once or tonumber(old[5]) ~= interval) then
        checked('HSET', rule, 'changed', now)
        redis.call('PUBLISH', ARGV[1], name)
      end
    end
  end
end
return count
""")

_BACKLOGS: Final = LuaScript(f"""{_LIMIT}
-- Returns a row for each limit that has waiting tasks: the name, the number of waiting tasks, whether that number is
-- partial, at_once, the interval, and the time until the last task starts (negative if unknown).
local function time_to_start(key, count, at_once, interval)
  local known = redis.pcall('HMGET', '{STATE}' .. key, 'next_start', 'interval', 'run_s')
  local run = at_once > 0 and tonumber(known[3]) or 0
  if interval == 0 and at_once > 0 and run == 0 then return -1 end
  local by_rate = math.max(0, rescale(known[1], known[2], interval) - now) + (count - 1) * interval
  return math.max(by_rate, run > 0 and count * run / at_once or 0)
end

local reply = {{}}
local function add_row(name)
  select_limit(name)
  local count = checked('ZCOUNT', tickets, now, '+inf')
  local known = checked('HMGET', rule, 'at_once', 'interval', 'partial_until')
  local at_once, interval = tonumber(known[1]) or 0, tonumber(known[2]) or 0
  if count > 0 and (at_once > 0 or interval > 0) then
    -- Evenly spaced samples find every key that has a large part of the backlog, however many keys there are.
    local length, rank, longest = checked('ZCARD', waiting), 0, -1
    while rank < length do
      local hash = string.match(checked('ZRANGE', waiting, rank, rank)[1], '^%S*')
      local first, after = rank_from(hash .. ' '), rank_from(hash .. ' ~')
      local own = hash == '' and count or math.min(after - first, count)
      longest = math.max(longest, time_to_start(name .. ' ' .. hash, own, at_once, interval))
      rank = math.max(after, rank + math.ceil(length / {SAMPLES}))
    end
    local is_partial = now < (tonumber(known[3]) or 0) and 1 or 0
    reply[#reply + 1] = {{name, count, is_partial, at_once, tostring(interval), tostring(longest)}}
  end
end
-- A corrupt limit must not hide the others.
for _, name in ipairs(checked('ZRANGE', NAMES, now, '+inf', 'BYSCORE', 'LIMIT', 0, 1000)) do pcall(add_row, name) end
return reply
""")


class LimitStore(Operations):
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
        reply = await self._run("acquire a permit", ACQUIRE, permit, deadline_s, durable=durable)
        return None if reply is None else convert([float(each) for each in reply], PermitWait, strict=False)

    async def renew(self, permit: Permit) -> bool:
        """Extend a permit, and return whether it is still held. An expired permit is reacquired if the limit allows."""
        return bool(await self._run("renew a permit", _RENEW, permit, durable=False))

    async def release(self, permit: Permit, run_s: float) -> None:
        """Release a permit, or remove its ticket from the waiting list. This method is idempotent.

        `run_s` is the task's run time in seconds, or 0 if the task did not run.
        """
        await self._run("release a permit", _RELEASE, permit, run_s, durable=False)

    async def renew_tickets(self, name: str, ttls_s: Mapping[str, float]) -> set[str]:
        """Set the time to live of some of a limit's tickets, and return skipped tickets to the waiting list.

        `ttls_s` is keyed by `Permit.entry`. Returns the entries that the store does not have.
        """
        args = [name, *chain(*ttls_s.items())]
        missing = await self.transport.run("renew waiting tasks", _RENEW_TICKETS, [], args, durable=False)
        return {each.decode() for each in missing}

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
        args = [channel, owner, uptime_s, ttl_s, *chain(*((name, *rule) for name, rule in rules.items()))]
        return bool(await self.transport.run("announce the limits", _ANNOUNCE, [], args, durable=False))

    async def backlogs(self) -> tuple[LimitBacklog, ...]:
        """Return the backlog of each limit that has waiting tasks, sorted by service and task."""
        found: list[LimitBacklog] = []
        for name, waiting, is_partial, at_once, interval_s, wait_s in sorted(
            await self.transport.run("read the backlogs of limits", _BACKLOGS, [], [], durable=False)
        ):
            service, _, task = name.decode(errors="replace").rpartition(" ")
            found.append(
                LimitBacklog(
                    service=service,
                    task=task,
                    at_once=at_once or None,
                    interval_s=float(interval_s) or None,
                    waiting=waiting,
                    is_partial=bool(is_partial),
                    wait_s=float(wait_s) if float(wait_s) >= 0 else None,
                )
            )
        return tuple(found)

    async def _run(self, operation: str, script: LuaScript, permit: Permit, *more: float, durable: bool) -> Any:
        keys = [prefix + permit.key for prefix in (STATE, _PERMITS)]
        names = (permit.name, permit.key, permit.entry, permit.channel, permit.holder)
        args = [*names, permit.at_once, permit.interval_s, permit.lease_s, *more]
        return await self.transport.run(operation, script, keys, args, durable=durable)
