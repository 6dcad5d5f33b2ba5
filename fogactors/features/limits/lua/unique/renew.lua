-- Extends a task's lock. `window_ms` is the rest of its time window.

--- @include limits/unique/_task
--- @args lock_ms:number, window_ms:number, task_generation:number, may_acquire:boolean, task_deadline

local holder, finished = holder_of(lock), outcome_of(result_of(id))
if finished and finished >= task_generation then return end
if holder ~= id and (holder or not may_acquire or rejection('idempotency_keys')) then return end
ignore_memory_limit()
take('c:', task_generation, task_deadline, lock_ms, window_ms)
confirm_window()
