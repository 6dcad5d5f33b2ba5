-- Confirms a claim. The arguments may differ from the original values if another submitter took over the claim. A
-- missing claim is not stored again, because the task may have released it already.

--- @include limits/unique/_task
--- @args lock_ms:number, task_deadline

ignore_memory_limit()
if redis.pcall('GET', lock) == 'p:' .. id then take('c:', 0, task_deadline, lock_ms, 0) end
confirm_window()
