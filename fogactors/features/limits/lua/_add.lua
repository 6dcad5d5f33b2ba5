-- Functions that add tasks to the fair queues, within the memory budget.

--- @include budget/_fixed_share
--- @include limits/_suspension
--- @import fogactors.features.limits.store: BACKUPS, BODIES, MAX_OVERFLOW_DELAY_S, SHARE, TASKS, TASK_BYTES
--- @import fogactors.features.limits.store: CLOCK_ERROR_S, TOGETHER_S, USAGE
--- @import fogactors.store.results: RESULT_PREFIX

local spare_bytes
local latest_position = math.floor((now + CLOCK_ERROR_S) * 1e6) -- A later time comes from a wrong clock.

-- Returns whether the budget allows another task. The largest keys and limits reach their thresholds first.
local function has_room(task)
  local key, size = task.key, task.size
  local state, limit = load_key(key)
  spare_bytes = spare_bytes or rest_of_share(SHARE, tonumber(call('HGET', USAGE, 'bytes')) or 0)
  local spare = spare_bytes - added_bytes
  local can_start = state.waiting == 0 and key_due(key) <= now
  local is_brief = limit.interval < 1 and not next(limit.queues) and not task.suspension
  if can_start and is_brief then return true end
  return state.waiting * size < spare and limit.bytes < (can_start and 8 or 2) * spare
end

-- Returns the least time in seconds that the tasks ahead of a new one are expected to need for their starts.
local function drain_s(task)
  local key = task.key
  local state, limit = load_key(key)
  for queue in pairs(state.queues) do
    if (head_of(key, queue, call) or task).level > task.level then return 0 end -- The task would overtake them.
  end
  local each_s = 0
  for _, quota in ipairs(quotas_of(key)) do
    each_s = math.max(each_s, quota.interval, quota.at_once > 0 and (limit.run_s or 0) / quota.at_once or 0)
  end
  return math.floor(state.waiting * each_s)
end

local overflows = {} -- The task ID and the `drain_s` of each task that does not fit.

-- Returns a position at the back of a key's lists. Several workers move a burst in parallel, so the tasks that arrive
-- together are sorted by the time at which they became due.
local function next_position(state, task)
  if now - (state.added_at or 0) > TOGETHER_S then state.floor = state.position end
  state.added_at = now
  if task.due and task.due > state.floor and task.due <= latest_position then return task.due end
  local last = math.max(state.position + 1, math.floor(now * 1e6))
  if task.due and task.due > latest_position then state.floor = last end -- Its time cannot be compared with others.
  return last
end

-- Updates a stored task with another copy of it, and returns its position.
local function add_again(stored, task, body)
  if task.has_waited and not stored.has_waited then
    stored.has_waited = true
    store(TASKS, task.id, stored)
    call('HSET', BODIES, task.id, body)
  end
  return stored.position
end

-- Adds an `Entry`, unless it is already stored. Returns its position, or 0 if the task must stay in the broker.
local function add(task, body)
  local stored = load(TASKS, task.id, 'key')
  if stored and task.suspension then wake_task(task.id) end -- This copy may have reached a later wait, or replace it.
  if stored then return stored.digest == task.digest and add_again(stored, task, body) or 0 end

  local limit = load_limit(limit_name_of(task.key))
  if limit.is_unowned then apply_rule(limit_name_of(task.key), task.rule or NO_RULE) end
  local state = load_key(task.key)
  task.size = #body + TASK_BYTES
  if not has_room(task) then
    limit.overflows_until = now + MAX_OVERFLOW_DELAY_S
    overflows[#overflows + 1] = {task.id, drain_s(task)}
    return 0
  end

  task.position = task.position and math.min(task.position, latest_position) or next_position(state, task)
  if (limit.debounce or 0) > 0 and (state.waiting == 0 or task.position >= state.position) then
    state.oldest_at = state.waiting > 0 and state.oldest_at or now
    state.newest_at = now
  end
  state.position = math.max(state.position, task.position)
  state.label = task.label
  task.label = nil
  task.rule = nil
  -- A delayed request may arrive after another copy has finished. A worker checks a redelivery for a result.
  if redis.call('PTTL', RESULT_PREFIX .. task.id) ~= -2 then task.is_redelivered = true end
  task.expires = task.expires_s and now + task.expires_s
  place(task)
  call('HSET', BODIES, task.id, body)
  add_bytes(limit, task.size)
  on_stored(task.id, 1)
  return task.position
end

-- Records that the store knows the tasks of a new backup, and returns the backup's ID.
local function add_backup(service, suffix)
  local id = string.format('%s %016.0f %s', service, now * 1e6, suffix)
  call('ZADD', BACKUPS, 0, id)
  return id
end
