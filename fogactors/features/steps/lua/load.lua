-- Returns the names and values of a task's steps, or false if they are too large to read at once. The memory budget is
-- checked here, before the task's first step has any side effects.

--- @include budget/_core
--- @import fogactors.features.steps.store: LOADED_BYTES, WOKEN
--- @keys steps

if redis.call('EXISTS', steps) == 0 then return rejection('steps') or {} end
local size = integer(checked('HGET', steps, '')) or math.huge
redis.call('HDEL', steps, WOKEN) -- The task is about to see everything that has woken it.
return size <= LOADED_BYTES and redis.call('HGETALL', steps)
