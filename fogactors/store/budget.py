"""The memory budget, which keeps the store within the Redis `maxmemory` setting.

Redis cannot choose what to evict, because it does not know which keys are still needed. Instead, every script that adds
data counts its bytes by kind, and the rules below apply. *Available* memory is the free memory plus the counted bytes,
so the server's overhead and other applications' data reduce it.

- **Results** are added to an eviction index when they are recorded. When less than `HEADROOM` of the available memory
  is free, the oldest results of the largest *TTL class* are evicted, but only once they are `MIN_RETENTION_S` old. If
  that does not free enough memory, executors wait before they record more results (backpressure). A TTL class contains
  the results that have about the same time to live. Evicting strictly by age would let a frequent task displace rare
  results with a long TTL. Evicting by expiry time would let results with a long TTL displace all others.
  Classes below `SMALL_CLASS_SHARE` are not evicted, because evicting them would free almost no memory.
- **Live data**, such as flows and schedules (see `LIVE_KINDS`), is never evicted, and may use `LIVE_SHARE` of the
  available memory. The unused part of that share is the *spare* memory. New data of one kind is rejected once that
  kind uses twice the spare memory, so no kind can starve the others. This is the dynamic threshold of Choudhury and
  Hahne, "Dynamic queue length thresholds for shared-memory packet switches" (1998).
- **Running flows** grow as their steps finish. They may use `FLOW_SHARE` of the *flow memory*, which is the part of the
  live share that the other kinds do not use. Only the lead flow may exceed this (see `fogactors.store.flows`). The
  excess reduces the memory for results, but not the spare memory.
- **Waiting tasks and rate limits** need bookkeeping that expires on its own (see `fogactors.store.limits` and
  `fogactors.store.statuses`). It counts as overhead, is limited to fixed shares of the memory limit, and never uses the
  last `RESERVE` of that limit.

A *bucket* counts the live data of one kind that expires at about the same time. Its bytes are subtracted at that time.
Open flows and schedules have no expiry time, so the *ledger* lists their sizes instead. This lets the reaper subtract
the bytes of keys that were removed by other means, for example by an operator.

| Key | Type | Content |
|---|---|---|
| `fog:budget:usage` | hash | The bytes of each kind and bucket, the last eviction and wait, and the next ledger page |
| `fog:budget:buckets` | sorted set | The buckets, named `<kind> <time>` and scored by that time |
| `fog:budget:ledger` | sorted set | The keys without an expiry time, named `<kind> <key>` and scored by size |
| `fog:budget:recent` | list | The index entries that are younger than `MIN_RETENTION_S` |
| `fog:budget:evictable` | sorted set | The older index entries, ordered by TTL class and then by time |

An index entry covers the keys that one request wrote. It has the line `<time> <expiry time> <bytes>`, followed by one
line per key. Only executors and the reaper may read the index, because it reveals task IDs. Times are in milliseconds.
"""

from __future__ import annotations

from typing import Final

from fogactors.messages import LIVE_KINDS, MemoryKind, StoreMemory
from fogactors.store.damage import CHECKED
from fogactors.store.transport import LuaScript, Operations

MIN_RETENTION_S: Final = 30.0
"""The age in seconds below which a result is never evicted."""
HEADROOM: Final = 0.25
SMALL_CLASS_SHARE: Final = 0.01
"""The share of the available memory below which a TTL class is not evicted."""
SMALL_CLASSES_SHARE: Final = 0.05
"""The share of the available memory that the small TTL classes may use in total before they are evicted."""
LIVE_SHARE: Final = 0.6
FLOW_SHARE: Final = 5 / 6
RESERVE: Final = 0.1
CANCELLATION_SHARE: Final = 0.1
CANCELLATION_BYTES: Final = 150
KEY_BYTES: Final = 120
"""The approximate memory that Redis needs for a key with an expiry time, in addition to its name and value."""
LEDGER_PAGE: Final = 500
"""The number of ledger entries that the reaper checks per request. If any are stale, the next page follows at once."""
MAX_BUCKETS: Final = 5000
"""The number of buckets that the reaper recounts. Each kind normally has about a hundred for each time to live."""
MAX_OVERCOUNT: Final = 3
"""The factor by which the counted bytes, which are estimates, may exceed the memory that is in use."""
DISK_RATIO: Final = 10
"""The embedded store's size limit for values that are stored only on disk, as a multiple of its memory limit."""
ASSUMED_LIMIT: Final = 512 << 20
"""The memory limit in bytes that is assumed if the server denies the `INFO` command."""


class Backpressure(Exception):
    """Results must wait until older ones can be evicted. This is not a `StoreError`, because the store is working."""


class FlowBackpressure(Backpressure):
    """A step's result must wait until other flows have finished. It must not delay the results of other tasks."""


MEMORY: Final = """
-- Returns the server's used memory and its limit, or nothing if the server denies INFO.
local function server_memory()
  local info = redis.pcall('INFO', 'memory')
  if type(info) ~= 'string' then return end
  local function field(name)
    local _, last = string.find(info, '\\n' .. name .. ':', 1, true)
    return last and tonumber(string.match(info, '^%d+', last + 1)) or 0
  end
  local limit = field('maxmemory')
  if limit == 0 then limit = math.floor(field('total_system_memory') / 2) end
  if limit > 0 then return field('used_memory') - field('mem_not_counted_for_evict'), limit end
end

-- No eviction can satisfy a limit that is too low for an empty server, so such a limit must not destroy any data.
local function is_attainable(limit) return limit >= 2^20 end
"""

FIXED_SHARE: Final = f"""{MEMORY}
-- Returns the number of bytes that may be added to data that has this size, and a fixed share of the memory limit.
local function rest_of_share(share, bytes)
  local used, limit = server_memory()
  if not used then used, limit = 0, {ASSUMED_LIMIT} end
  return math.min(share * limit - bytes, {1 - RESERVE} * limit - used)
end
"""

BUDGET: Final = f"""{MEMORY}{CHECKED}
local USAGE, BUCKETS, LEDGER = 'fog:budget:usage', 'fog:budget:buckets', 'fog:budget:ledger'
local RECENT, EVICTABLE = 'fog:budget:recent', 'fog:budget:evictable'
local TOLERANCE = 1000 -- The maximum difference between a key's expiry time and that in its index entry.
local KINDS = {{'results', {", ".join(map(repr, LIVE_KINDS))}}}

local function now_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Redis applies its memory limit only to a script's first write, and always accepts a deletion. This no-op deletion
-- therefore lets the rest of the script write to a full store.
local function ignore_memory_limit() redis.call('HDEL', USAGE, '') end

-- Adds `bytes`, which may be negative, to the usage of a kind. If `ttl` is given, the change is undone after that time.
local function charge(kind, bytes, ttl)
  checked('HINCRBY', USAGE, kind, bytes)
  if not ttl then return end
  local width = 1000
  while width * 128 < tonumber(ttl) do width = width * 2 end
  local due = math.ceil((now_ms() + ttl) / width) * width
  local bucket = kind .. ' ' .. due
  checked('HINCRBY', USAGE, bucket, bytes)
  redis.call('ZADD', BUCKETS, due, bucket)
end

-- Sets the counted size of a key that has no expiry time. A size of 0 removes the key from the ledger.
local function set_size(kind, key, bytes)
  local entry = kind .. ' ' .. key
  local change = bytes - (integer(redis.call('ZSCORE', LEDGER, entry)) or 0)
  if bytes == 0 then redis.call('ZREM', LEDGER, entry) else redis.call('ZADD', LEDGER, bytes, entry) end
  if change ~= 0 then charge(kind, change) end
end

local budget

-- Sets `budget` on the first call, and returns it. From then on, the script must check `is_full` before it adds data.
local function measure()
  if budget then return budget end
  local probe = redis.pcall('SET', 'fog:budget:probe', '', 'XX')
  budget = {{is_full = probe and probe.err and string.find(probe.err, 'OOM', 1, true) ~= nil}}
  if budget.is_full then ignore_memory_limit() end
  for _, bucket in ipairs(redis.call('ZRANGE', BUCKETS, '-inf', now_ms(), 'BYSCORE', 'LIMIT', 0, 1000)) do
    charge(string.match(bucket, '^%S*'), 0 - (integer(redis.call('HGET', USAGE, bucket)) or 0))
    redis.call('HDEL', USAGE, bucket)
    redis.call('ZREM', BUCKETS, bucket)
  end
  local counted = 0
  for i, bytes in ipairs(redis.call('HMGET', USAGE, unpack(KINDS))) do
    budget[KINDS[i]] = math.max(0, integer(bytes) or 0)
    counted = counted + budget[KINDS[i]]
  end
  budget.history = math.max(0, integer(redis.pcall('HGET', 'fog:history:index:state', 'bytes')) or 0)
  local own = counted + budget.history
  local used, limit = server_memory()
  if not used then used, limit = own, budget.is_full and own or {ASSUMED_LIMIT} end
  budget.used, budget.limit, budget.free = used, limit, limit - used
  budget.available = math.max(0, budget.free + math.min(own, used))
  budget.flow_memory = {LIVE_SHARE} * budget.available - (counted - budget.results - budget.flows)
  budget.spare = budget.flow_memory - math.min(budget.flows, {FLOW_SHARE} * budget.flow_memory)
  return budget
end

local function mib(bytes) return string.format('%.1f MiB', bytes / 2^20) end

-- Returns the error reply that clients raise as `StoreFull`.
local function out_of_memory(reason)
  reason = reason or string.format('the store is full (%s used of %s)', mib(budget.used), mib(budget.limit))
  return {{err = 'OOM ' .. reason .. '; run `fogactors status` for the memory usage and how to reduce it'}}
end

-- Returns the size at which new data of a kind is rejected, if the other kinds keep their current sizes.
local function share_of(kind)
  measure()
  -- A full store accepts cancellations, so they have a fixed limit instead of a share of the spare memory.
  if kind == 'cancellations' then return math.max(2^20, {CANCELLATION_SHARE} * budget.limit) end
  local memory = kind == 'flows' and budget.flow_memory or budget[kind] + budget.spare
  return math.max(0, 2 / 3 * memory) -- At this size, the kind uses twice the spare memory.
end

local function has_room(kind) return measure()[kind] < share_of(kind) end

-- Returns an error reply if new data of this kind must be rejected.
local function rejection(kind)
  if measure().is_full then return out_of_memory() end
  if has_room(kind) then return end
  local text = '%s have reached their share of the store\\'s memory (%s of %s)'
  return out_of_memory(string.format(text, string.gsub(kind, '_', ' '), mib(budget[kind]), mib(budget.limit)))
end

-- The TTLs in a class differ by at most 14%, so its entries expire in about the order in which they were added.
local function ttl_class(ttl) return math.floor(8 * math.log(math.max(1, tonumber(ttl)))) end

local function charge_results(class, bytes)
  charge('results', bytes)
  if checked('HINCRBY', USAGE, 'class ' .. class, bytes) <= 0 then redis.call('HDEL', USAGE, 'class ' .. class) end
end

-- Indexes keys that expire in `ttl`, so that they can be evicted earlier.
local function index_results(keys, bytes, ttl)
  local now, names = now_ms(), table.concat(keys, '\\n')
  bytes = bytes + 2 * #names + {KEY_BYTES} * (#keys + 1)
  redis.call('RPUSH', RECENT, string.format('%.0f %.0f %.0f\\n', now, now + ttl, bytes) .. names)
  charge_results(ttl_class(ttl), bytes)
end
"""
"""Lua code for every script that adds or frees counted data."""

EVICTION: Final = f"""
local MIN_RETENTION = {MIN_RETENTION_S * 1000:.0f}
local CLASS_WIDTH = 1e13 -- An entry's score is its TTL class times this number, plus its time.

local function parse(entry)
  local created, expires, bytes = string.match(entry, '^(%d+) (%d+) (%d+)\\n')
  return integer(created) or 0, integer(expires) or 0, integer(bytes) or 0
end

-- Moves entries that are old enough to EVICTABLE. Returns the age of the oldest entry that remains, if any.
local function promote(now)
  for _ = 1, 500 do
    local entry = redis.call('LINDEX', RECENT, 0)
    if not entry then return end
    local created, expires, bytes = parse(entry)
    local age = now - created
    if age > -TOLERANCE and age < MIN_RETENTION + TOLERANCE then return math.max(0, age) end
    redis.call('LPOP', RECENT)
    if age > 0 then
      redis.call('ZADD', EVICTABLE, ttl_class(expires - created) * CLASS_WIDTH + created, entry)
    else -- The clock was set back, so the entry's age is unknown. Count it from now.
      redis.call('RPUSH', RECENT, string.format('%.0f', now) .. string.match(entry, ' .*'))
      charge_results(ttl_class(expires - created), 0 - bytes)
      charge_results(ttl_class(expires - now), bytes)
    end
  end
end

-- Returns the next entry to remove (or nil), its TTL class, and the number of classes examined. The entry is either an
-- expired entry or, if memory is low, the oldest entry of the largest class.
local function next_entry(now)
  local is_low = budget.free < {HEADROOM} * budget.available and is_attainable(budget.limit)
  local class, count, chosen, chosen_class, chosen_size, total = -1, 0, nil, nil, -1, 0
  while true do
    local from = (class + 1) * CLASS_WIDTH
    local oldest = redis.call('ZRANGE', EVICTABLE, from, '+inf', 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')
    if not oldest[1] then break end
    if count > 500 or not integer(oldest[2]) then return oldest[1], 0, count end -- The entry is corrupt.
    class, count = math.max(class + 1, math.floor(oldest[2] / CLASS_WIDTH)), count + 1
    if select(2, parse(oldest[1])) <= now then return oldest[1], class, count end
    local size = is_low and (integer(redis.call('HGET', USAGE, 'class ' .. class)) or 0)
    if size and size > chosen_size then chosen, chosen_class, chosen_size = oldest[1], class, size end
    total = total + (size or 0)
  end
  local is_small = chosen_size < {SMALL_CLASS_SHARE} * budget.available
  if is_small and total < {SMALL_CLASSES_SHARE} * budget.available and budget.free > 0 then return end
  return chosen, chosen_class, count
end

-- Records the lowest eviction age for the current and the previous minute, because the age differs between classes.
local function report_eviction(now, age)
  local last = redis.call('HMGET', USAGE, 'evicted_at', 'evicted_age')
  local minutes = integer(last[1]) and math.floor(now / 60000) - math.floor(last[1] / 60000)
  local last_age = integer(last[2]) or age
  if minutes ~= 0 then redis.call('HSET', USAGE, 'earlier_age', minutes == 1 and last_age or age) end
  redis.call('HSET', USAGE, 'evicted_at', now, 'evicted_age', minutes == 0 and math.min(age, last_age) or age)
end

-- Drops expired entries, and evicts results while memory is low. Returns true if it reached its work limit.
local function evict(now)
  local work, lowest_age = 0, nil
  while work < 2000 do
    local entry, class, examined = next_entry(now)
    if not entry then break end
    local created, expires, bytes = parse(entry)
    if expires > now then
      for key in string.gmatch(entry, '\\n([^\\n]+)') do
        -- A key with a different expiry time has been rewritten or held since it was indexed.
        local ttl = redis.pcall('PTTL', key)
        if type(ttl) == 'number' and ttl > 0 and math.abs(now + ttl - expires) <= TOLERANCE then
          redis.call('UNLINK', key)
        end
        work = work + 1
      end
      lowest_age = math.min(lowest_age or math.huge, now - created)
      budget.free = budget.free + bytes
    end
    redis.call('ZREM', EVICTABLE, entry)
    charge_results(class, 0 - bytes)
    budget.results, work = budget.results - bytes, work + 3 + examined
  end
  if lowest_age then report_eviction(now, lowest_age) end
  return work >= 2000
end

-- Evicts results if necessary. Returns true if new results must wait.
local function needs_backpressure()
  measure()
  local now = now_ms()
  local age = promote(now)
  if evict(now) or not age or not is_attainable(budget.limit) then return false end
  local results = math.min(budget.results, budget.used)
  if budget.free + results <= 0 then return false end -- Waiting would not help.
  -- The required free memory decreases as the oldest result ages, so a burst is throttled instead of blocked.
  if budget.free >= results * (0.3 - 0.15 * age / MIN_RETENTION) then return false end
  redis.call('HSET', USAGE, 'waited_at', now)
  return true
end
"""
"""Lua code for the scripts that evict results. It requires `BUDGET`."""

COUNT_DEAD_LETTERS: Final = """
local function count_dead_letters()
  local entries, updates = redis.pcall('HLEN', 'fog:dlq:letters'), redis.pcall('HLEN', 'fog:dlq:fates')
  return 900 * (tonumber(entries) or 0) + 300 * (tonumber(updates) or 0)
end
"""

_USAGE: Final = LuaScript(f"""{BUDGET}{COUNT_DEAD_LETTERS}
-- Returns the used, maximum and available memory, the age of evicted results (0 for none), whether results had to wait,
-- whether a hold was rejected, whether the results of flows had to wait, the size of the history and of each kind, and
-- the share of each kind of live data.
measure()
local dead_letters = count_dead_letters()
budget.spare, budget.dead_letters = budget.spare + budget.dead_letters - dead_letters, dead_letters
local now, last = now_ms(), redis.call('HMGET', USAGE, 'evicted_at', 'waited_at', 'unheld_at', 'flow_waited_at')
local ages = redis.call('HMGET', USAGE, 'evicted_age', 'earlier_age')
local is_short = budget.free < 2 * {HEADROOM} * budget.available -- The limit may have been raised in the meantime.
local function is_recent(time) return now - (integer(time) or -60000) < 60000 end
local age = is_short and is_recent(last[1]) and math.min(integer(ages[1]) or 0, integer(ages[2]) or math.huge) or 0
local has_waited, has_unheld = is_short and is_recent(last[2]) and 1 or 0, is_recent(last[3]) and 1 or 0
local flow_waited = is_recent(last[4]) and 1 or 0
local reply = {{budget.used, budget.limit, budget.available, age, has_waited, has_unheld, flow_waited, budget.history}}
for _, kind in ipairs(KINDS) do reply[#reply + 1] = budget[kind] end
for i = 2, #KINDS do reply[#reply + 1] = share_of(KINDS[i]) end
return reply
""")

_TRIM: Final = LuaScript(f"""{BUDGET}{EVICTION}{COUNT_DEAD_LETTERS}
-- Returns 1 if work remains and the script must be called again.
measure()
local now = now_ms()
local expired = redis.pcall('ZRANGE', 'fog:cancelled', '-inf', now, 'BYSCORE', 'LIMIT', 0, 1000)
if #expired > 0 then redis.call('ZREM', 'fog:cancelled', unpack(expired)) end
local cancellations = {CANCELLATION_BYTES} * (tonumber(redis.pcall('ZCARD', 'fog:cancelled')) or 0)
for kind, bytes in pairs({{cancellations = cancellations, dead_letters = count_dead_letters()}}) do
  if bytes ~= budget[kind] then redis.call('HSET', USAGE, kind, bytes) end
end
-- Check one page of the ledger. An entry that moves to an earlier page in the meantime is checked in the next pass.
local start, stale = math.max(0, integer(redis.call('HGET', USAGE, 'ledger_rank')) or 0), 0
local page = redis.call('ZRANGE', LEDGER, start, start + {LEDGER_PAGE - 1})
for _, entry in ipairs(page) do
  local kind, key = string.match(entry, '^(%S+) (.+)$')
  if key and (tonumber(redis.pcall('PTTL', key)) or -1) ~= -1 then
    set_size(kind, key, 0)
    stale = stale + 1
  end
end
-- If the page is the whole ledger, correct any drift of the counters.
if start == 0 and #page < {LEDGER_PAGE} then
  local sums = {{flows = 0, schedules = 0}}
  local entries = redis.call('ZRANGE', LEDGER, 0, -1, 'WITHSCORES')
  for i = 1, #entries, 2 do
    local kind = string.match(entries[i], '^%S*')
    if sums[kind] then sums[kind] = sums[kind] + (integer(entries[i + 1]) or 0) end
  end
  for kind, bytes in pairs(sums) do
    if bytes ~= (integer(redis.call('HGET', USAGE, kind)) or 0) then redis.call('HSET', USAGE, kind, bytes) end
  end
end
local rank = #page == {LEDGER_PAGE} and start + #page - stale or 0
if rank ~= start then redis.call('HSET', USAGE, 'ledger_rank', rank) end
-- The bookkeeping expires if the database is no longer used.
for _, key in ipairs({{USAGE, BUCKETS, LEDGER, RECENT, EVICTABLE}}) do
  local ttl = redis.call('PTTL', key)
  if ttl ~= -2 and ttl < 364 * 86400000 then redis.call('PEXPIRE', key, 365 * 86400000) end
end
promote(now)
return (evict(now) or #expired == 1000 or stale > 0) and 1 or 0
""")


_RECOUNT: Final = LuaScript(f"""{BUDGET}
-- Every role that adds data can write the counters, so none of them can be trusted.
local stored, counts, buckets, total = redis.call('HMGET', USAGE, unpack(KINDS)), {{}}, {{}}, 0
for i, kind in ipairs(KINDS) do counts[kind] = math.max(0, integer(stored[i]) or 0) end

-- Data that expires is the sum of its buckets.
local names = redis.call('ZRANGE', BUCKETS, 0, {MAX_BUCKETS - 1})
local sums = {{idempotency_keys = 0, steps = 0, held_results = 0}}
for i, bytes in ipairs(#names > 0 and redis.call('HMGET', USAGE, unpack(names)) or {{}}) do
  local kind = string.match(names[i], '^(%S+) %d+$')
  if sums[kind] then
    sums[kind], buckets[names[i]] = sums[kind] + (integer(bytes) or 0), kind
  else
    redis.call('ZREM', BUCKETS, names[i])
    set_aside(BUCKETS, names[i])
  end
end
for kind, bytes in pairs(#names < {MAX_BUCKETS} and sums or {{}}) do counts[kind] = math.max(0, bytes) end
if redis.call('PTTL', RECENT) == -2 and redis.call('PTTL', EVICTABLE) == -2 then counts.results = 0 end

-- Reset the largest counters until their total could fit in the memory that is in use. Uncounted data is safe,
-- because it reduces the available memory like any other overhead.
for _, bytes in pairs(counts) do total = total + bytes end
local used = server_memory() or {ASSUMED_LIMIT}
while total > used * (redis.REDIS_VERSION and {MAX_OVERCOUNT} or {MAX_OVERCOUNT * DISK_RATIO}) + 2^20 do
  local largest = KINDS[1]
  for _, kind in ipairs(KINDS) do largest = counts[kind] > counts[largest] and kind or largest end
  ignore_memory_limit()
  set_aside(USAGE, string.format('the counter %s, which was %.0f', largest, counts[largest]))
  for name, kind in pairs(buckets) do
    if kind == largest then redis.call('HDEL', USAGE, name) end
  end
  total, counts[largest] = total - counts[largest], 0
end
for i, kind in ipairs(KINDS) do
  if counts[kind] ~= integer(stored[i] or '0') then
    ignore_memory_limit()
    redis.call('HSET', USAGE, kind, counts[kind])
  end
end
""")


class BudgetStore(Operations):
    """The store operations that report on the memory budget and maintain it."""

    async def usage(self) -> StoreMemory:
        """Return the current memory usage."""
        reply = await self.transport.run("read the memory usage", _USAGE, [], [], durable=False)
        used, limit, available, age_ms, has_waited, has_unheld, flow_waited, *sizes = reply
        names: tuple[MemoryKind, ...] = ("history", "results", *LIVE_KINDS)
        return StoreMemory(
            used=used,
            limit=limit,
            pressure=round(min(1.0, 1 - (limit - used) / available), 3) if available else 1.0,
            kinds=dict(zip(names, sizes[: len(names)], strict=True)),
            limits=dict(zip(LIVE_KINDS, sizes[len(names) :], strict=True)),
            retention_s=age_ms / 1000 if age_ms else None,
            has_backpressure=bool(has_waited),
            has_unheld_results=bool(has_unheld),
            has_flow_backpressure=bool(flow_waited),
        )

    async def trim(self) -> None:
        """Recount the usage, remove stale bookkeeping and cancellations, and evict results if memory is low.

        Executors also evict whenever they record results. This method is needed while no tasks are finishing.
        """
        while await self.transport.run("free memory", _TRIM, [], [], durable=False):
            pass
        await self.transport.run("recount the memory usage", _RECOUNT, [], [], durable=False)
