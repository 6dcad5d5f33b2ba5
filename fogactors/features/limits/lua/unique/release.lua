-- Releases a task's lock, but not its time window.

--- @include limits/unique/_task

ignore_memory_limit()
if holder_of(lock) == id then rewrite(lock) end
rewrite(task)
