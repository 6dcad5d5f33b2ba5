-- Corrects the usage counters. Every role that adds data can write them, so none of them can be trusted.

--- @include budget/_core
--- @import fogactors.store.budget: ASSUMED_LIMIT, DISK_RATIO, MAX_BUCKETS, MAX_OVERCOUNT

local stored, counts, buckets, total = redis.call('HMGET', USAGE, unpack(KINDS)), {}, {}, 0
for i, kind in ipairs(KINDS) do counts[kind] = math.max(0, integer(stored[i]) or 0) end

-- Data that expires is the sum of its buckets.
local names = redis.call('ZRANGE', BUCKETS, 0, MAX_BUCKETS - 1)
local sums = {idempotency_keys = 0, steps = 0, held_results = 0}
for i, bytes in ipairs(#names > 0 and redis.call('HMGET', USAGE, unpack(names)) or {}) do
  local kind = string.match(names[i], '^(%S+) %d+$')
  if sums[kind] then
    sums[kind], buckets[names[i]] = sums[kind] + (integer(bytes) or 0), kind
  else
    redis.call('ZREM', BUCKETS, names[i])
    set_aside(BUCKETS, names[i])
  end
end
for kind, bytes in pairs(#names < MAX_BUCKETS and sums or {}) do counts[kind] = math.max(0, bytes) end
if redis.call('PTTL', RECENT) == -2 and redis.call('PTTL', EVICTABLE) == -2 then counts.results = 0 end

-- Reset the largest counters until their total could fit in the memory that is in use. Uncounted data is safe,
-- because it reduces the available memory like any other overhead.
for _, bytes in pairs(counts) do total = total + bytes end
local used = server_memory() or ASSUMED_LIMIT
while total > used * (redis.REDIS_VERSION and MAX_OVERCOUNT or MAX_OVERCOUNT * DISK_RATIO) + 2^20 do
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
