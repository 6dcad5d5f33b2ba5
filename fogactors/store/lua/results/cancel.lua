-- Records a cancellation. Returns the stored result, or nil if it has expired.
--
-- The attempt expires with the result, as in `record`. Cancellations expire on the server's clock, because a client
-- with a skewed clock could otherwise delete other clients' cancellations. The task is not recorded as finished,
-- because it may stay in the broker and need to be cancelled again.

--- @include results/_storing
--- @import fogactors.store.budget: CANCELLATION_BYTES
--- @keys result_key, cancelled, attempt_key
--- @args body, generation:number, ttl_ms, notification, task_id, keep_ms:number, chunk:list

local stored = redis.pcall('GET', result_key)
if not stored and has_finished(unpack(chunk)) then return false end
if type(stored) ~= 'string' then stored = nil end
local keep = stored == body
if stored and not keep then
  local readable, old = pcall(cjson.decode, stored)
  if readable and type(old) == 'table' then
    local old_generation = tonumber(old['generation']) or 0
    if old_generation > generation then return stored end
    if old_generation == generation then
      if old['state'] ~= 'cancelled' then return stored end
      keep = true
    end
  end
end
local most = share_of('cancellations')
if not keep then
  if budget.cancellations >= most and not hooks.is_open_flow(task_id) then
    return out_of_memory('cancellations have reached their limit of ' .. mib(most))
  end
  stored = body
  redis.call('SET', result_key, stored, 'PX', ttl_ms)
  retain(task_id, keys_of(result_key, attempt_key), #stored, ttl_ms)
  wake_holders(task_id)
  hooks.wake_task(task_id) -- It must cancel the work that it runs, even if no worker receives the command.
  announce(notification)
end
hooks.flow_on_recorded(result_key, stored)
hooks.unique_on_recorded(task_id, stored)
hooks.payloads_on_recorded(task_id, stored)
local kind, now = redis.call('TYPE', cancelled).ok, now_ms()
if kind ~= 'zset' and kind ~= 'none' then redis.call('DEL', cancelled) end
redis.call('ZADD', cancelled, now + keep_ms, generation .. ':' .. task_id)
-- Delete more expired cancellations than are added, but not so many that other clients have to wait.
local gone = redis.call('ZRANGE', cancelled, '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)
if #gone > 0 then redis.call('ZREM', cancelled, unpack(gone)) end
redis.call('HSET', USAGE, 'cancellations', CANCELLATION_BYTES * redis.call('ZCARD', cancelled))
return stored
