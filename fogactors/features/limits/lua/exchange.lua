-- Carries out a `Request`: releases permits, adds tasks, and claims more. Returns the fields of `Reply`.

--- @include limits/_add
--- @include limits/_turns
--- @import fogactors.features.limits.store: BATCH, CANCELLED, CANCELLED_KEYS, CLAIMS, DISMISSED, LAST_CLAIMS
--- @import fogactors.features.limits.store: READY, TASKS
--- @args request:json, bodies:list

local last_key, is_due = LAST_CLAIMS .. request.holder, {}
for _, name in ipairs(request.due) do is_due[name] = true end

local own_limits = request.service .. ' '

local function settle(report)
  if report.pause then pause(report.permit, report.pause.scope, report.pause.delay_s) end
  if report.is_finished then finish(report.permit) end
  if not report.is_kept then release(report) end
end

local function release_permits(last)
  if last.number > request.received then -- The reply with these permits was lost.
    for permit in pairs(last.permits) do guarded(limit_prefix_of(permit) or own_limits, release, {permit = permit}) end
  end
  for _, report in ipairs(request.releases) do guarded(limit_prefix_of(report.permit) or own_limits, settle, report) end
  if is_due[CLAIMS] then
    for _, permit in ipairs(call('ZRANGE', CLAIMS, '-inf', now, 'BYSCORE', 'LIMIT', 0, BATCH)) do
      guarded(limit_prefix_of(permit), expire, permit)
    end
  end
end

local has_cancelled_keys

-- Returns whether a task's key was cancelled after the task had been submitted.
local function is_cancelled(task)
  if not task.created then return false end
  if has_cancelled_keys == nil then has_cancelled_keys = call('ZCARD', CANCELLED_KEYS) > 0 end
  return has_cancelled_keys and task.created <= (tonumber(call('ZSCORE', CANCELLED_KEYS, cancellation_of(task))) or 0)
end

local function add_unless_cancelled(task, body) return is_cancelled(task) and CANCELLED or add(task, body) end

local function take_dismissed(id, queue)
  local task = load(TASKS, id, 'key')
  if task and task.queue == queue then
    if end_suspension(task) then place(task) else take(task, request) end
    schedule(task.key)
  end
end

local function claim_from(queue)
  local dismissed, ready = DISMISSED .. queue, READY .. queue
  if is_due[dismissed] or notifications[dismissed] then
    for _, id in ipairs(call('ZRANGE', dismissed, '-inf', now, 'BYSCORE', 'LIMIT', 0, BATCH)) do
      call('ZREM', dismissed, id)
      guarded(own_limits, take_dismissed, id, queue)
    end
  end
  if request.slots[queue] > 0 and (is_due[ready] or notifications[ready]) then
    claim(queue, request.slots[queue], request)
  end
end

return run(function()
  local is_json, last = pcall(cjson.decode, call('GET', last_key) or '')
  if not is_json then last = {number = 0} end
  if last.number > request.number then return {{}, '', {}, {}, {}} end -- The holder no longer waits for this reply.
  release_permits(last)

  local positions = {}
  for i, task in ipairs(request.entries) do
    positions[i] = guarded(limit_prefix_of(task.key), add_unless_cancelled, task, bodies[i]) or 0
  end
  local backup_id = #positions > 0 and add_backup(request.service, request.holder .. '.' .. request.number) or ''
  for _, id in ipairs(request.dismissals) do guarded(own_limits, dismiss_now, id, request) end
  schedule_loaded_keys()
  for _, queue in ipairs(request.queues) do claim_from(queue) end

  local permits = {}
  for _, each in ipairs(claims) do permits[each[1]] = true end
  call('SET', last_key, encode({number = request.number, permits = permits}), 'EX', math.ceil(request.lease_s))

  local waits, rows = save(), {}
  for name in pairs(is_due) do waits[name] = waits[name] or wait_for(name) end
  for name, wait in pairs(waits) do rows[#rows + 1] = {name, wait} end
  return {positions, backup_id, claims, rows, overflows}
end)
