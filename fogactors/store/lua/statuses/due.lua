-- Returns the time at which a delayed task is due, in milliseconds, or nil if it is unknown.

--- @import fogactors.store.statuses: DELAYED
--- @args task_id

local due = redis.pcall('ZSCORE', DELAYED, task_id)
return type(due) == 'string' and tonumber(due)
