-- Functions that change the fair queues. Limits and keys are cached, and `save` in `_damage` writes them back.

--- @include features/_fair_queue_hooks
--- @include limits/_quotas
--- @import fogactors.features.limits.store: CHANNEL, DISMISSED, KEY_BYTES, KEY_STATES, LIMITS, LISTS, OVERRIDES, OWNERS
--- @import fogactors.features.limits.store: READY, SIZES, STARTS, TASKS, TURNS

local notifications = {} -- Maps each sorted set that has a new member to its service.

-- Adds a member to `READY` or `DISMISSED`. A member that is already due keeps its turn.
local function enqueue(prefix, queue, key, member, due)
  local score = tonumber(call('ZSCORE', prefix .. queue, member)) or math.huge
  if score > math.max(horizon, due) then call('ZADD', prefix .. queue, math.max(now, due), member) end
  notifications[prefix .. queue] = string.match(key, '^%S*')
end

-- Returns the member of `READY` that stands for all keys of a fair limit.
local function gate_of(name) return name .. ' *' end
local function turns_of(name, queue) return TURNS .. queue .. ' ' .. name end

-- Adds a fair limit to the rotation of each queue in which it has tasks, unless all of its permits are in use.
local function schedule_gate(name)
  local limit = load_limit(name)
  local due = limit.is_fair and quota_due(shared_quota(limit)) or math.huge
  if due == math.huge then return end
  for queue in pairs(limit.queues) do enqueue(READY, queue, name, gate_of(name), due) end
end

-- Adds a key to the rotation of each queue in which it has tasks, unless all of its permits are in use. The key of a
-- fair limit stays there only until it is due, and then waits for its turn among the limit's keys.
local function schedule(key, except_queue)
  local state, limit = load_key(key)
  local name, due = limit_name_of(key), key_due(key)
  local takes_turns = limit.is_fair and due <= horizon
  if takes_turns then state.round = state.round or (limit.round or 0) + 1 / weight_of(key) end
  for queue in pairs(state.queues) do
    if takes_turns then
      call('ZADD', turns_of(name, queue), state.round, key)
    else
      if state.round then call('ZREM', turns_of(name, queue), key) end
      if due < math.huge and queue ~= except_queue then enqueue(READY, queue, key, key, due) end
    end
  end
  schedule_gate(name)
end

local function add_count(counts, name, change)
  counts[name] = (counts[name] or 0) + change
  if counts[name] <= 0 then counts[name] = nil end
end

local function list_member(task, queue)
  return list_prefix(task.key, queue) .. string.format('%d%016.0f ', task.level, task.position) .. task.id
end

-- Adds a task to its list with ZADD, or removes it with ZREM. Returns whether the list has changed.
local function update_list(command, task)
  local member = list_member(task, task.queue)
  local change = command == 'ZADD' and call('ZADD', LISTS, 0, member) or -call('ZREM', LISTS, member)
  local state, limit = load_key(task.key)
  state.waiting = state.waiting + change
  add_count(state.queues, task.queue, change)
  if task.is_resumed then add_count(state, 'resumed', change) end
  add_count(limit.queues, task.queue, change)
  if state.round and not state.queues[task.queue] then
    call('ZREM', turns_of(limit_name_of(task.key), task.queue), task.key)
  end
  return change ~= 0
end

local function dismiss(task, due) enqueue(DISMISSED, task.queue, task.key, task.id, due) end

local function is_watched(task) return task.expires or task.review_s or task.is_replaced end

-- Arranges for a waiting task to be dismissed at its deadline, or when its next review is due.
local function watch(task)
  if is_watched(task) then dismiss(task, math.min(task.expires or math.huge, now + (task.review_s or math.huge))) end
end

-- Returns the first task in one of a key's lists that has not been suspended, or nil.
local function first_replaceable(key, queue)
  for skipped = 0, states[key].queues[queue] - 1 do
    local head = head_of(key, queue, call, skipped) or corrupt(LISTS)
    local task = load(TASKS, head.id, 'key') or corrupt(TASKS)
    if not task.is_resumed then return task end
  end
end

-- Dismisses the oldest tasks of a key until only `keep_latest` are waiting. Resumed tasks have already started.
local function replace_oldest(key)
  local state, limit = load_key(key)
  while limit.keep_latest > 0 and state.waiting - (state.resumed or 0) > limit.keep_latest do
    local task
    for queue in pairs(state.queues) do
      local first = first_replaceable(key, queue)
      if first and (not task or first.position < task.position) then task = first end
    end
    if not task then corrupt(TASKS) end
    if not update_list('ZREM', task) then corrupt(TASKS) end
    task.is_replaced = true
    store(TASKS, task.id, task)
    dismiss(task, now)
    add_count(limit.queues, task.queue, 1) -- Workers poll only the queues that have a count.
    limit.replaced = limit.replaced + 1
  end
end

-- Writes back a key. Of a key without tasks, only the time of its last start is kept, for as long as the rate needs it.
local function save_key(key, state)
  local name = limit_name_of(key)
  local limit = limits[name]
  if state.waiting > 0 then call('ZADD', SIZES, -state.waiting, key) else call('ZREM', SIZES, key) end
  if state.waiting > 0 or state.running > 0 then return store(KEY_STATES, key, state) end

  add_bytes(limit, -KEY_BYTES)
  call('HDEL', KEY_STATES, key)
  local start = math.max(state.turn or 0, state.start or 0)
  if next_after(start, own_quota(key).interval) <= now then return end
  local override = override_of(key)
  if override.interval then -- The idle keys expire at the rate of the limit.
    override.start = start
    store(OVERRIDES, key, override)
  else
    count_idle(limit, call('ZADD', STARTS .. name, string.format('%.17g', start), string.match(key, '%S*$')))
  end
end

-- Writes back a limit, or deletes it if it is no longer needed. Returns true.
local function save_limit(name)
  local limit = limits[name]
  if limit.is_unowned and limit.bytes <= 0 and not limit.reset_at then
    call('HDEL', LIMITS, name)
    call('HDEL', OWNERS, name)
  else
    store(LIMITS, name, limit)
  end
  return true
end

-- Returns the seconds until the first member of a sorted set is due, as a string, or '' if the set is empty.
local function wait_for(name)
  local due = call('ZRANGE', name, 0, 0, 'WITHSCORES')[2]
  return due and tostring(math.max(0, due - now)) or ''
end

-- Notifies the workers, and returns the `wait_for` of each notified set.
local function notify()
  local waits = {}
  for name, service in pairs(notifications) do
    waits[name] = wait_for(name)
    if waits[name] ~= '' then
      call('PUBLISH', CHANNEL .. service, encode({schedule = name, wait_s = tonumber(waits[name])}))
    end
  end
  return waits
end
