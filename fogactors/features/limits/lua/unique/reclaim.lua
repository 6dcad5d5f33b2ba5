-- Releases the locks of the tasks that cannot arrive.

--- @include limits/unique/_locks
--- @include pending/_review
--- @import fogactors.features.limits.unique_store: LOCK, PREFIX
--- @keys task_keys:list
--- @args horizon_ms:number

for _, task in ipairs(task_keys) do
  local id = string.sub(task, #(PREFIX .. 'task:') + 1)
  local _, _, key = entry_of(id)
  if key and is_abandoned(task, horizon_ms) then
    ignore_memory_limit()
    unlock(LOCK .. key, task, id)
  end
end
