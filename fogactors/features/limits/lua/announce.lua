-- Applies a worker's rules, unless a worker that started later has announced others, and performs maintenance for its
-- service. Returns the fields of `Overview`.

--- @include limits/_damage
--- @import fogactors.features.limits.store: BACKUPS, BATCH, BODIES, CHANNEL, CLAIMS, IDLE, KEY_STATES, LIMITS, LISTS
--- @import fogactors.features.limits.store: OWNERS, SIZES, STARTS, SWEEPS, SWEEP_TIMEOUT_S, TASKS, UNOWNED_S
--- @args service, owner, uptime_s:number, ttl_s:number, changed_at:number, rules:json

local since, prefix = now - uptime_s, service .. ' '

-- Releases the tasks of a limit that no worker has defined for a while, and lets `save` delete it once it is unused.
local function retire_if_unowned(name)
  local record = load(OWNERS, name, 'since') or {owner = '', since = 0, at = now, expires = now}
  store(OWNERS, name, record)
  local limit = load_limit(name)
  if now >= record.expires + UNOWNED_S and (next(limit.queues) or limit.bytes <= 0) then
    apply_rule(name, NO_RULE, true)
  end
end

local function sum(counts)
  local total = 0
  for _, count in pairs(counts or {}) do total = total + count end
  return total
end

local function count_waiting(name) return sum(load_limit(name).queues) + sum(load_limit(name).suspended) end

-- Forgets a page of the idle keys whose rate allows a start, and a reset that no backup precedes. Returns whether more
-- keys remain.
local function tidy(name)
  local limit = load_limit(name)
  if limit.reset_at then
    local first = string.match(name, '^%S* ')
    local last = string.format('(%s%016.0f', first, limit.reset_at * 1e6 + 2)
    if not call('ZRANGE', BACKUPS, '[' .. first, last, 'BYLEX', 'LIMIT', 0, 1)[1] then limit.reset_at = nil end
  end
  if not limit.idle then return false end
  local hashes = call('ZRANGE', STARTS .. name, '-inf', now - limit.interval, 'BYSCORE', 'LIMIT', 0, BATCH)
  if #hashes > 0 then call('ZREM', STARTS .. name, unpack(hashes)) end
  count_idle(limit, call('ZCARD', STARTS .. name) - limit.idle)
  return #hashes == BATCH
end

local function announce(name, rule)
  local old = load(OWNERS, name, 'since') or {since = 0, at = 0, expires = 0}
  if old.at > now then load_limit(name).cursor = '0' end -- The store's clock was set back.
  if old.owner == owner or since >= old.since or now >= old.expires or old.at > now then
    call('HSET', OWNERS, name, encode({owner = owner, since = since, at = now, expires = now + ttl_s}))
    apply_rule(name, rule)
  end
end

-- Recounts the permits of a fair limit, and schedules it. It may have had permits before it counted them.
local function review_gate(name)
  local limit = load_limit(name)
  if limit.is_fair and limit.at_once > 0 then
    limit.running = 0
    for _, permit in ipairs(call('ZRANGE', CLAIMS, 0, -1)) do
      if starts_with(permit, name .. ' ') then limit.running = limit.running + 1 end
    end
  end
  schedule_gate(name)
end

-- Detects the loss of some of the store keys, which would otherwise leave tasks waiting forever.
local function check_counts(names)
  local known, suspended = 0, 0
  for _, name in ipairs(names) do
    known = known + (guarded(name .. ' ', count_waiting, name) or 0)
    suspended = suspended + sum(limits[name].suspended)
  end
  local tasks = call('HLEN', TASKS)
  known = known + call('ZCARD', CLAIMS)
  -- A task that was claimed without a turn needs no key state, so only the waiting tasks are compared with the states.
  local lacks_states = call('ZCARD', LISTS) > suspended and call('HLEN', KEY_STATES) == 0
  if tasks ~= call('HLEN', BODIES) or tasks > known or lacks_states then corrupt(TASKS) end
end

-- Applies a changed rule to the next page of the waiting keys.
local function reschedule(name, limit)
  local page = call('ZSCAN', SIZES, limit.cursor, 'COUNT', BATCH)
  for i = 1, #page[2], 2 do
    local key = page[2][i]
    if limit_name_of(key) == name then
      replace_oldest(key)
      schedule(key)
    end
  end
  limit.cursor = page[1] ~= '0' and page[1] or nil
end

-- Starts a sweep on request, after the longest interval, or if many of the tasks in the backups have finished.
local function start_sweep(names)
  local sweep = load(SWEEPS, service, 'latest') or {earliest = 0, latest = 0, changed_at = 0}
  local finished, waiting = 0, 0
  for name in pairs(names) do
    finished = finished + (limits[name].finished or 0)
    waiting = waiting + count_waiting(name)
  end
  local is_wanted = changed_at > sweep.changed_at or finished > waiting / 2 or (next(names) and now >= sweep.latest)
  if now < sweep.earliest or not is_wanted then return false end

  for name in pairs(names) do limits[name].finished = nil end
  local timeout = now + SWEEP_TIMEOUT_S
  store(SWEEPS, service, {earliest = timeout, latest = timeout, changed_at = math.max(changed_at, sweep.changed_at)})
  return true
end

return run(function()
  local stored = {}
  local names = call('HKEYS', LIMITS)
  check_counts(names)
  for _, name in ipairs(names) do
    if string.sub(name, 1, #prefix) == prefix then stored[name] = true end
  end
  for name, rule in pairs(rules) do
    if stored[name] or rule.is_limited then
      rule.is_limited = nil
      stored[name] = true
      guarded(name .. ' ', announce, name, rule)
    end
  end

  local queues, has_tasks, has_more = {}, false, false
  for _, name in ipairs(names) do has_more = guarded(name .. ' ', tidy, name) or has_more end
  for name in pairs(stored) do
    if not rules[name] then guarded(name .. ' ', retire_if_unowned, name) end
    if load_limit(name).cursor then guarded(name .. ' ', reschedule, name, limits[name]) end
    guarded(name .. ' ', review_gate, name)
    local limit = limits[name]
    for queue in pairs(limit.queues) do queues[#queues + 1] = queue end
    for queue in pairs(limit.suspended or {}) do queues[#queues + 1] = queue end
    has_tasks = has_tasks or limit.bytes > 0
    has_more = has_more or limit.cursor
  end

  local idle = call('ZRANGE', IDLE, 0, BATCH - 1) -- Version 0.4 kept the whole state of these keys.
  for _, key in ipairs(idle) do
    call('ZREM', IDLE, key)
    guarded(limit_prefix_of(key), load_key, key) -- `save` moves the key to the idle keys of its limit.
  end

  local must_sweep = ttl_s > 0 and start_sweep(stored)
  if ttl_s == 0 then call('PUBLISH', CHANNEL .. service, '{}') end
  save()
  return {has_tasks and 1 or 0, (has_more or #idle == BATCH) and 1 or 0, must_sweep and 1 or 0, queues}
end)
