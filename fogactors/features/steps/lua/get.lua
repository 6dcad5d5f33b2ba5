-- Returns the value of a step. The memory budget is checked here, before the task's first step has any side effects.

--- @include budget/_core
--- @keys steps
--- @args name

return redis.call('EXISTS', steps) == 0 and rejection('steps') or checked('HGET', steps, name)
