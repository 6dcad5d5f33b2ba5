-- Appends a chunk to the history.

--- @include history/_log
--- @import fogactors.store.history: KEEP_S, MAX_MB, OVERHEAD_BYTES
--- @args chunk

local set = redis.call('HMGET', limits, 'keep_s', 'max_bytes')
local keep_s, max_bytes = tonumber(set[1]) or KEEP_S, integer(set[2]) or MAX_MB * 2^20
trim(keep_s, max_bytes) -- Trim first, because a full Redis rejects a script whose first write needs memory.
local position = string.format('%.0f', math.max(now, (integer(redis.call('HGET', state, 'last')) or 0) + 1))
local size = #chunk + OVERHEAD_BYTES
redis.call('XADD', log, position .. '-0', 'chunk', chunk)
redis.call('RPUSH', sizes, position .. ' ' .. size)
redis.call('HSET', state, 'last', position)
checked('HINCRBY', state, 'bytes', size)
trim(keep_s, max_bytes)
