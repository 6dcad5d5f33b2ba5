-- Returns the time at which a delayed task is due, in milliseconds, or nil if it is unknown.

--- @include statuses/_due
--- @args task_id

return due_time(task_id)
