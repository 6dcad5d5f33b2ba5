-- Functions for the tasks that wait for a time, a signal or a result. Such a task has a `wake_at`. It is in the list of
-- its key that belongs to no queue, and in the schedule of dismissed tasks.

--- @include limits/_damage
--- @include features/_waking
--- @import fogactors.features.limits.store: DISMISSED, LISTS, TASKS

local function update_suspended(command, task)
  local member = list_member(task, '')
  local change = command == 'ZADD' and call('ZADD', LISTS, 0, member) or -call('ZREM', LISTS, member)
  local limit = load_limit(limit_name_of(task.key))
  local counts = limit.suspended or {}
  add_count(counts, task.queue, change)
  limit.suspended = next(counts) and counts or nil
end

-- Ends a task's suspension, if any, without adding the task to a list. Returns whether it was suspended.
local function end_suspension(task)
  if not task.wake_at then return false end
  update_suspended('ZREM', task)
  call('ZREM', DISMISSED .. task.queue, task.id)
  task.wake_at = nil
  task.suspension = nil
  store(TASKS, task.id, task)
  return true
end

-- Stores a task that is in no list. It waits for its turn, unless it has a `suspension` and has not been woken.
local function place(task)
  if task.suspension then
    task.is_redelivered = true
    task.failures = nil
    task.expires = nil
    if was_woken(task.id) then task.suspension = nil end
  end
  task.is_resumed = task.has_waited
  task.wake_at = task.suspension and now + task.suspension.delay_s or nil
  store(TASKS, task.id, task)
  if task.wake_at then
    update_suspended('ZADD', task)
    dismiss(task, task.wake_at)
  else
    update_list('ZADD', task)
    watch(task)
  end
end
