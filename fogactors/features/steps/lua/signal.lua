-- Stores a signal like `put`, and wakes its task.

--- @include steps/_putting
--- @include features/_waking
--- @keys steps
--- @args task_id, name, value, ttl_ms

local stored = redis.call('EXISTS', steps) == 0 and rejection('steps') or put_step(steps, name, value, ttl_ms)
if stored == value then wake_task(task_id) end
return stored
