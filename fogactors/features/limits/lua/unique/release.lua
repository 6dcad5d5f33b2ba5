-- Releases a task's lock, but not its time window.

--- @include limits/unique/_task

ignore_memory_limit()
unlock(lock, task, id)
