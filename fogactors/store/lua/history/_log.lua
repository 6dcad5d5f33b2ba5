-- The keys of the task history, and the function that trims it.

--- @include budget/_memory
--- @include damage/_checked
--- @import fogactors.store.budget: HEADROOM
--- @import fogactors.store.history: MIN_SHARE

local log, limits = 'fog:history:log', 'fog:history:limits'
local sizes, state = 'fog:history:index:sizes', 'fog:history:index:state'
local time = redis.call('TIME')
local now, skipped_s = time[1] * 1000000 + time[2], time[3] or 0 -- Only the embedded store reports clock steps.

-- Deletes at most 10,000 chunks, so that other clients do not wait. The next call continues.
local function trim(keep_s, max_bytes)
  local bytes = integer(redis.call('HGET', state, 'bytes')) or 0
  local used, limit = server_memory()
  if used and is_attainable(limit) then
    -- The history shrinks before results are evicted, because their headroom is based on the smaller available memory.
    local excess = used - (1 - HEADROOM) * limit
    max_bytes = math.min(max_bytes, math.max(MIN_SHARE * limit, bytes - excess))
  end
  for _ = 1, 10000 do
    local entry = redis.call('LINDEX', sizes, 0)
    if not entry then return bytes ~= 0 and redis.call('HDEL', state, 'bytes') end
    local position, size = string.match(entry, '^(%d+) (%d+)$')
    if not (integer(position) and integer(size)) then position, size = '0', '0' end -- Skip a corrupt entry.
    if bytes <= tonumber(max_bytes) and tonumber(position) > now - (keep_s + skipped_s) * 1000000 then return end
    redis.call('LPOP', sizes)
    redis.call('XTRIM', log, 'MINID', position .. '-1')
    bytes = checked('HINCRBY', state, 'bytes', 0 - size)
  end
end
