-- The function that makes the steps of a finished task evictable.

--- @include budget/_core

-- Returns 1 if the task holds any results.
local function expire_steps(steps, held_list, ttl_ms)
  local size = integer(checked('HGET', steps, '')) or 0
  if redis.call('HDEL', steps, '') == 1 then
    recharge('steps', size, redis.call('PTTL', steps), 0)
    index_results({steps}, size, ttl_ms)
  end
  redis.call('PEXPIRE', steps, ttl_ms)
  return redis.call('EXISTS', held_list)
end
