-- Removes stale bookkeeping and cancellations, and evicts results. Returns 1 if work remains.

--- @include budget/_core
--- @include budget/_eviction
--- @include budget/_dead_letters
--- @import fogactors.store.budget: CANCELLATION_BYTES, LEDGER_PAGE

-- Returns 1 if work remains and the script must be called again.
measure()
local now = now_ms()
local expired = redis.pcall('ZRANGE', 'fog:cancelled', '-inf', now, 'BYSCORE', 'LIMIT', 0, 1000)
if #expired > 0 then redis.call('ZREM', 'fog:cancelled', unpack(expired)) end
local cancellations = CANCELLATION_BYTES * (tonumber(redis.pcall('ZCARD', 'fog:cancelled')) or 0)
for kind, bytes in pairs({cancellations = cancellations, dead_letters = count_dead_letters()}) do
  if bytes ~= budget[kind] then redis.call('HSET', USAGE, kind, bytes) end
end
-- Check one page of the ledger. An entry that moves to an earlier page in the meantime is checked in the next pass.
local start, stale = math.max(0, integer(redis.call('HGET', USAGE, 'ledger_rank')) or 0), 0
local page = redis.call('ZRANGE', LEDGER, start, start + LEDGER_PAGE - 1)
for _, entry in ipairs(page) do
  local kind, key = string.match(entry, '^(%S+) (.+)$')
  if key and (tonumber(redis.pcall('PTTL', key)) or -1) ~= -1 then
    set_size(kind, key, 0)
    stale = stale + 1
  end
end
-- If the page is the whole ledger, correct any drift of the counters.
if start == 0 and #page < LEDGER_PAGE then
  local sums = {flows = 0, schedules = 0}
  local entries = redis.call('ZRANGE', LEDGER, 0, -1, 'WITHSCORES')
  for i = 1, #entries, 2 do
    local kind = string.match(entries[i], '^%S*')
    if sums[kind] then sums[kind] = sums[kind] + (integer(entries[i + 1]) or 0) end
  end
  for kind, bytes in pairs(sums) do
    if bytes ~= (integer(redis.call('HGET', USAGE, kind)) or 0) then redis.call('HSET', USAGE, kind, bytes) end
  end
end
local rank = #page == LEDGER_PAGE and start + #page - stale or 0
if rank ~= start then redis.call('HSET', USAGE, 'ledger_rank', rank) end
-- The bookkeeping expires if the database is no longer used.
for _, key in ipairs({USAGE, BUCKETS, LEDGER, RECENT, EVICTABLE}) do
  local ttl = redis.call('PTTL', key)
  if ttl ~= -2 and ttl < 364 * 86400000 then redis.call('PEXPIRE', key, 365 * 86400000) end
end
promote(now)
return (evict(now) or #expired == 1000 or stale > 0) and 1 or 0
