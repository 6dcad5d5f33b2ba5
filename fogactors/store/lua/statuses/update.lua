-- Writes or deletes the statuses of tasks. `updates` has a version, a body and `is_waiting` for each key.

--- @include budget/_fixed_share
--- @import fogactors.store.statuses: STATUS_BYTES, WAITING, WAITING_SHARE
--- @keys status_keys:list
--- @args ttl_ms:number, updates:list

local time = redis.call('TIME')
local now, room = time[1] * 1000 + math.floor(time[2] / 1000), nil

-- Counts the status of a waiting task, and returns whether it may be stored.
local function admit(key)
  if not redis.call('ZSCORE', WAITING, key) then
    room = (room or rest_of_share(WAITING_SHARE, redis.call('ZCARD', WAITING) * STATUS_BYTES)) - STATUS_BYTES
    if room < 0 then return false end
  end
  redis.call('ZADD', WAITING, now + ttl_ms, key)
  redis.call('PEXPIRE', WAITING, ttl_ms)
  return true
end

for i, key in ipairs(status_keys) do
  local version, body, is_waiting = updates[3 * i - 2], updates[3 * i - 1], updates[3 * i] == '1'
  local stored = string.match(redis.call('GET', key) or '', '^(%d+) ') or '0'
  if tonumber(stored) <= tonumber(version) then
    if body == '' or is_waiting and not admit(key) then
      redis.call('DEL', key)
    else
      redis.call('SET', key, version .. ' ' .. body, 'PX', ttl_ms)
    end
    if not is_waiting then redis.call('ZREM', WAITING, key) end
  end
end
redis.call('ZREMRANGEBYSCORE', WAITING, '-inf', now) -- This comes last, because a deletion would lift the memory limit.
return 1
