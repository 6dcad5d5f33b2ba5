-- Stores a step's value unless it has one. Returns the stored value, or the limit that the steps would exceed.

--- @include steps/_size
--- @import fogactors.store.budget: KEY_BYTES
--- @import fogactors.features.steps.store: TASK_SHARE
--- @args name, value, ttl_ms

local stored = redis.call('HGET', steps, name)
if measure().is_full then return stored or out_of_memory() end
local new_size = stored and size or size + #name + #value + KEY_BYTES
if new_size > size and new_size > TASK_SHARE * budget.limit then return TASK_SHARE * budget.limit end
refund()
redis.call('HSET', steps, name, stored or value, '', new_size)
redis.call('PEXPIRE', steps, ttl_ms)
charge('steps', new_size, ttl_ms)
return stored or value
