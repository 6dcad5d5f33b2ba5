-- Functions that issue permits and release them. A permit is `<key>\n<holder> <turn> <digest> <task ID>`.

--- @include limits/_suspension
--- @import fogactors.features.limits.store: BODIES, CLAIMS, DISMISSED, HOLDER_CHANNEL, READY, SILENCE_S
--- @import fogactors.features.limits.store: SMOOTHING, TASKS

local function parse(permit)
  local key, turn, digest, id = string.match(permit, '^([^\n]*)\n%S+ (%S+) (%S+) (.*)')
  if not key then corrupt(CLAIMS) end
  return key, tonumber(turn), digest, id
end

-- Returns the task that a permit was issued for, or nil if it has finished.
local function task_of(permit)
  local _, _, digest, id = parse(permit)
  local task = load(TASKS, id, 'key')
  return task and task.digest == digest and task or nil
end

-- Deletes a finished task. If its permit has expired, the task has returned to its list and is removed from it too.
local function finish(permit)
  local task = task_of(permit)
  if not task then return end
  local _, limit = load_key(task.key)
  end_suspension(task)
  update_list('ZREM', task)
  call('HDEL', TASKS, task.id)
  call('HDEL', BODIES, task.id)
  if is_watched(task) then call('ZREM', DISMISSED .. task.queue, task.id) end
  if task.is_replaced then add_count(limit.queues, task.queue, -1) end
  add_bytes(limit, -task.size)
  limit.finished = (limit.finished or 0) + 1
  on_stored(task.id, -1)
end

-- Returns whether another key is ready to start a task in a queue.
local function has_rival(key, queue)
  local ready = call('ZRANGE', READY .. queue, '-inf', horizon, 'BYSCORE', 'LIMIT', 0, 2)
  return #ready > 1 or #ready == 1 and ready[1] ~= key
end

-- Compensates a key for a claim that did not start. A key with only that task could not use an extra turn, so it
-- returns to the place that it had in the rotation.
local function return_turn(key, queue)
  local state, limit = load_key(key)
  if limit.is_fair then
    state.round = state.round and state.round - 1 / weight_of(key)
  elseif state.waiting == 1 and state.left_at and key_due(key) <= horizon then
    call('ZADD', READY .. queue, 'LT', state.left_at, key)
  elseif has_rival(key, queue) then
    state.unused_turns = state.unused_turns or 1 -- Saved-up turns would delay a key that has only just arrived.
  end
end

-- Releases a permit, given a `Release`. If its task has not finished, the task returns to its position in its list.
local function release(report)
  local permit, has_started, has_failed = report.permit, report.has_started, report.has_failed
  if call('ZREM', CLAIMS, permit) == 0 then return end
  local key, turn = parse(permit)
  if key ~= '' then
    local _, limit = load_key(key)
    for _, quota in ipairs(quotas_of(key)) do
      local usage = quota.usage
      usage.running = math.max(0, (usage.running or 0) - 1)
      if not has_started and usage.turn == turn then -- An unused turn does not count toward the rate.
        usage.turn = turn - quota.interval
        usage.start = usage.start == turn and usage.turn or usage.start
      end
    end
    if has_started and report.is_finished then
      limit.run_s = (limit.run_s or now - turn) * (1 - SMOOTHING) + (now - turn) * SMOOTHING
    end
  end

  local task = not report.is_finished and task_of(permit)
  if not task then return end
  end_suspension(task)
  if has_failed then task.failures = (task.failures or 0) + 1 end
  if has_failed or has_started then task.is_redelivered = true end
  local was_dismissed = key == '' and not report.keeps_deadline
  if was_dismissed and (task.expires or math.huge) <= now then task.expires = nil end -- The worker did not expire it.
  if task.is_replaced then
    store(TASKS, task.id, task)
    return dismiss(task, now)
  end
  task.suspension = report.suspension
  place(task)
  if key ~= '' and not has_started and not has_failed then return_turn(key, task.queue) end
end

-- Prevents the starts of a permit's key or limit for a time. A longer pause stays in effect.
local function pause(permit, scope, pause_s)
  local key = parse(permit)
  local state, limit = load_key(key)
  local usage = scope == 'limit' and limit or state
  if now + pause_s <= (usage.paused_until or 0) then return end
  usage.paused_until = now + pause_s
  usage.pause_s = pause_s
end

-- Releases a permit that has expired, unless it only orders the tasks and its holder is still connected. The holder may
-- be running a call that holds the GIL, so it gets as long as the broker would allow.
local function expire(permit)
  local key = parse(permit)
  local task = key ~= '' and not restrictions_of(key) and task_of(permit)
  local expired_at = tonumber(call('ZSCORE', CLAIMS, permit))
  if task and expired_at and math.abs(expired_at - (task.spared_until or 0)) > STEP then
    local holder = string.match(permit, '\n(%S+)%.')
    if expired_at + SILENCE_S > now and call('PUBLISH', HOLDER_CHANNEL .. holder, '{}') > 0 then
      task.spared_until = expired_at + SILENCE_S
      store(TASKS, task.id, task)
      return call('ZADD', CLAIMS, string.format('%.17g', task.spared_until), permit)
    end
  end
  release({permit = permit, has_started = true, has_failed = true})
end

local claims = {}

-- Issues a permit. With an empty key, it only lets the holder settle the task, and does not count toward the limit.
local function issue(task, key, turn, request)
  local permit = string.format('%s\n%s.%d %.17g %s ', key, request.holder, request.number, turn, task.digest) .. task.id
  local limit = load_limit(limit_name_of(task.key))
  local body = call('HGET', BODIES, task.id) or corrupt(BODIES)
  call('ZADD', CLAIMS, now + request.lease_s, permit)
  if is_watched(task) then call('ZREM', DISMISSED .. task.queue, task.id) end
  local is_exclusive, is_paced = restrictions_of(task.key)
  local flags = {is_exclusive and 1 or 0, is_paced and 1 or 0, limit.is_unowned and 1 or 0}
  claims[#claims + 1] = {permit, texts[task], body, flags}
end

-- Claims a waiting or replaced task regardless of its limit, so that it can be settled without running.
local function take(task, request)
  if task.is_replaced or end_suspension(task) or update_list('ZREM', task) then issue(task, '', now, request) end
end

-- Dismisses a task, if it is waiting. A worker that does not serve its queue leaves it to the others.
local function dismiss_now(id, request)
  local task = load(TASKS, id, 'key')
  if not task or task.is_replaced then return end
  if request.slots[task.queue] then return take(task, request) end
  if end_suspension(task) then place(task) end
  task.expires = now
  store(TASKS, id, task)
  watch(task)
  schedule(task.key)
end
