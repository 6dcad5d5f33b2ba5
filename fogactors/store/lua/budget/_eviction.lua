-- Functions that evict results while memory is low.

--- @include budget/_core
--- @import fogactors.store.budget: HEADROOM, MIN_RETENTION_S, SMALL_CLASSES_SHARE, SMALL_CLASS_SHARE

local MIN_RETENTION = MIN_RETENTION_S * 1000
local CLASS_WIDTH = 1e13 -- An entry's score is its TTL class times this number, plus its time.

local function parse(entry)
  local created, expires, bytes = string.match(entry, '^(%d+) (%d+) (%d+)\n')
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
  local is_low = budget.free < HEADROOM * budget.available and is_attainable(budget.limit)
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
  local is_small = chosen_size < SMALL_CLASS_SHARE * budget.available
  if is_small and total < SMALL_CLASSES_SHARE * budget.available and budget.free > 0 then return end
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
      for key in string.gmatch(entry, '\n([^\n]+)') do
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
