-- The function that stores a step's value.

--- @include budget/_core
--- @import fogactors.store.budget: KEY_BYTES
--- @import fogactors.features.steps.store: TASK_SHARE

-- Stores a value unless the step has one. Returns the stored value, an error, or the limit that the steps would exceed.
local function put_step(steps, name, value, ttl_ms)
  local size = integer(checked('HGET', steps, '')) or 0
  local stored = redis.call('HGET', steps, name)
  if measure().is_full then return stored or out_of_memory() end
  local new_size = stored and size or size + #name + #value + KEY_BYTES
  if new_size > size and new_size > TASK_SHARE * budget.limit then return TASK_SHARE * budget.limit end
  local old_ttl = size > 0 and redis.call('PTTL', steps)
  redis.call('HSET', steps, name, stored or value, '', new_size)
  redis.call('PEXPIRE', steps, ttl_ms)
  recharge('steps', size, old_ttl, new_size, ttl_ms) -- Each write changes the expiry time of all the steps.
  return stored or value
end
