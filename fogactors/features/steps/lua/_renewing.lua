-- The function that extends the lifetime of an unfinished task's steps.

--- @include budget/_core

local function renew_steps(steps, ttl_ms)
  local size = integer(redis.pcall('HGET', steps, ''))
  local old_ttl = size and redis.call('PTTL', steps)
  if not size or old_ttl >= ttl_ms then return end
  ignore_memory_limit()
  redis.call('PEXPIRE', steps, ttl_ms)
  recharge('steps', size, old_ttl, size, ttl_ms)
end
