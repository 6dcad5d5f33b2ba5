-- Compares backups with the store, and restores the tasks of the backups that the store does not know. `entries` and
-- `backup_ids` have an item for each task. `bodies` has an empty string for a task that is not expected to be lost.
--
-- Returns the ID of a new backup, and one of the `Finding` values for each task.

--- @include limits/_add
--- @import fogactors.features.limits.store: BACKUPS, TASKS
--- @args service, suffix, entries:json, backup_ids:list, bodies:list

-- Returns whether a task's limit has been set aside since a backup was created.
local function was_reset(task, backup_id)
  local reset_at = load_limit(limit_name_of(task.key)).reset_at
  return reset_at ~= nil and tonumber(string.match(backup_id, ' (%d+) ')) <= reset_at * 1e6 + 1
end

-- Returns whether a record is that of a task. A limited task has a second backup from its first suspension.
local function is_current(record, task)
  if task.has_waited and not string.find(record, '"has_waited":', 1, true) then return false end
  return string.find(record, task.digest, 1, true)
end

return run(function()
  local ids, is_known, findings = {}, {}, {}
  for i, task in ipairs(entries) do ids[i] = task.id end
  local records = call('HMGET', TASKS, unpack(ids))

  for i, task in ipairs(entries) do
    local backup_id = backup_ids[i]
    if is_known[backup_id] == nil then is_known[backup_id] = call('ZSCORE', BACKUPS, backup_id) ~= false end
    if records[i] and is_current(records[i], task) then
      findings[i] = 'unfinished'
    elseif is_known[backup_id] and guarded(limit_prefix_of(task.key), was_reset, task, backup_id) == false then
      findings[i] = 'finished'
    elseif bodies[i] == '' then
      findings[i] = 'lost'
    else
      task.is_redelivered = true
      task.suspension = nil
      findings[i] = (guarded(limit_prefix_of(task.key), add, task, bodies[i]) or 0) > 0 and 'restored' or 'lost'
    end
  end
  schedule_loaded_keys()
  save()
  return {add_backup(service, suffix), findings}
end)
