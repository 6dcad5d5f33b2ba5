-- The function that extends the lifetime of an unfinished task's steps.

--- @include pending/_review

local function renew_steps(steps, ttl_ms)
  local size, old_ttl = integer(redis.pcall('HGET', steps, '')), redis.call('PTTL', steps)
  -- The steps of a finished task have no size, but neither do those that `fogactors migrate` has copied.
  if not (size or is_pending(old_ttl)) or old_ttl >= ttl_ms then return end
  ignore_memory_limit()
  redis.call('PEXPIRE', steps, ttl_ms)
  recharge('steps', size or 0, old_ttl, size or 0, ttl_ms)
end
