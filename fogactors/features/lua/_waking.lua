-- The function that resumes a suspended task, which needs both its steps and the fair queues.

--- @import fogactors.features.limits.store: CHANNEL, DISMISSED, TASKS
--- @import fogactors.features.steps.store: PREFIX, WOKEN

-- Resumes a task if it is suspended, and cancels the next suspension of any run that may have missed the change.
local function wake_task(id)
  local is_stored, task = pcall(cjson.decode, redis.pcall('HGET', TASKS, id))
  if is_stored and type(task) == 'table' and task.wake_at then
    local schedule, time = DISMISSED .. task.queue, redis.call('TIME')
    redis.call('ZADD', schedule, string.format('%d.%06d', time[1], time[2]), id)
    local notification = '{"schedule":"' .. string.gsub(schedule, '["\\]', '\\%0') .. '"}'
    redis.call('PUBLISH', CHANNEL .. string.match(task.key, '^%S*'), notification)
  end
  if redis.call('HGET', PREFIX .. id, '') then redis.call('HSET', PREFIX .. id, WOKEN, '') end
end

-- Returns whether a task was woken since it last read its steps.
local function was_woken(id) return redis.pcall('HDEL', PREFIX .. id, WOKEN) == 1 end
