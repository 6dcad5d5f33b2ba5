-- Keeps a delayed copy of a step in the store if the delay queues have no room for it. Returns 1 if it does.

--- @include flows/_flow
--- @include flows/_ready
--- @import fogactors.store.budget: KEY_BYTES
--- @import fogactors.features.flows.model: END
--- @import fogactors.features.flows.windows: KEEP_MS
--- @args number, copy, version:number, delay_ms:number, window_size:number

local now = now_ms()
local task = redis.call('HGET', flow, 'task:' .. number)
if task == copy then return 1 end
if not task or redis.call('HEXISTS', flow, END) == 1 or not redis.call('ZSCORE', taken, number) then return 0 end
-- A stale duplicate must not replace a later copy, because the executor would discard it.
local stored_version = tonumber(redis.call('HGET', flow, 'version:' .. number))
if version <= (stored_version or -1) or measure().is_full then return 0 end
local queue = node_of(flow, number).queue or ''
local delayed, due = 'fog:window:delayed:' .. queue, now + delay_ms
if not tonumber(redis.pcall('ZREMRANGEBYSCORE', delayed, '-inf', now)) then redis.call('UNLINK', delayed) end
if redis.call('ZCARD', read_window(queue, now).waiting) == 0 and redis.call('ZCARD', delayed) < window_size then
  redis.call('ZADD', delayed, due, id .. '.' .. number)
  redis.call('PEXPIRE', delayed, KEEP_MS)
  return 0
end
grow(flow, #copy - #task + (stored_version and 0 or KEY_BYTES))
redis.call('ZADD', ready, DEFERRED + due, number)
redis.call('ZADD', DUE, 'XX', 'LT', due, id)
redis.call('ZREM', taken, number)
redis.call('HSET', flow, 'version:' .. number, version, 'task:' .. number, copy)
return 1
