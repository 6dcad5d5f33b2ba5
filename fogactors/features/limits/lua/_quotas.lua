-- Functions that load limits and keys, and apply their quotas. A quota is an `at_once` and an `interval`, with the
-- record that tracks their `usage`. Each task needs both its key's quota and the quota that all keys share.

--- @include limits/_records
--- @import fogactors.features.limits.store: KEY_BYTES, KEY_STATES, LIMITS, OVERRIDES, STARTS, START_BYTES
--- @import fogactors.features.limits.store: EMBEDDED_START_BYTES

local limits, states, added_bytes = {}, {}, 0

local NO_RULE = {at_once = 0, interval = 0, keep_latest = 0, debounce = 0, debounce_max = 0, is_fair = false}

local function new_limit()
  return {at_once = 0, interval = 0, keep_latest = 0, bytes = 0, replaced = 0, queues = {}, is_unowned = true}
end

local function load_limit(name)
  limits[name] = limits[name] or load(LIMITS, name, 'queues') or new_limit()
  return limits[name]
end

local overrides, has_overrides = {}, nil

-- Returns the override of a limit or a key, or an empty table.
local function override_of(name)
  if has_overrides == nil then has_overrides = call('HLEN', OVERRIDES) > 0 end
  overrides[name] = overrides[name] or has_overrides and load(OVERRIDES, name, 'label') or {}
  return overrides[name]
end

local function add_bytes(limit, bytes)
  limit.bytes = limit.bytes + bytes
  added_bytes = added_bytes + bytes
end

-- Records a change in the number of a limit's idle keys.
local function count_idle(limit, change)
  change = math.max(change, -(limit.idle or 0)) -- The store may have lost the limit's record, but not its idle keys.
  limit.idle = (limit.idle or 0) + change
  if limit.idle == 0 then limit.idle = nil end
  add_bytes(limit, change * (redis.is_embedded and EMBEDDED_START_BYTES or START_BYTES))
end

-- Removes a key from the idle keys of its limit, and returns the time of its last start, if any.
local function wake(key, limit)
  local starts, hash = STARTS .. limit_name_of(key), string.match(key, '%S*$')
  local start = limit.idle and tonumber(call('ZSCORE', starts, hash))
  if start then count_idle(limit, -call('ZREM', starts, hash)) end
  return start or override_of(key).start
end

local function shared_quota(limit)
  if not limit.is_fair then return {usage = limit, at_once = 0, interval = 0} end
  return {usage = limit, at_once = limit.at_once, interval = limit.interval}
end

-- Returns the quota of a key that has been loaded.
local function own_quota(key)
  local limit, override = limits[limit_name_of(key)], override_of(key)
  local rule = limit.is_fair and NO_RULE or limit
  local at_once, interval = override.at_once or rule.at_once, override.interval or rule.interval
  return {usage = states[key], at_once = at_once, interval = interval}
end

-- Moves the times of a quota that are too far in the future, because the store's clock was set back.
local function follow_clock(quota)
  local usage = quota.usage
  if (usage.turn or 0) > now + quota.interval + 1 then
    usage.turn = now
    usage.start = now
  end
  if (usage.newest_at or 0) > now then
    usage.oldest_at = now
    usage.newest_at = now
  end
  if usage.paused_until then usage.paused_until = math.min(usage.paused_until, now + usage.pause_s) end
end

-- Returns the state of a key, and its limit.
local function load_key(key)
  local limit = load_limit(limit_name_of(key))
  if states[key] then return states[key], limit end
  states[key] = load(KEY_STATES, key, 'queues')
  if not states[key] then
    local start = wake(key, limit)
    states[key] = {running = 0, waiting = 0, position = 0, queues = {}, skipped = {}, turn = start, start = start}
    add_bytes(limit, KEY_BYTES)
    if not start and limit.interval >= 1 then -- Version 0.3 stored the time of the next start in a separate hash.
      local old = redis.pcall('HMGET', 'fog:limit:state:' .. key, 'next_start', 'interval')
      states[key].turn = tonumber(old[1]) and tonumber(old[2]) and old[1] - old[2] or nil
    end
  end
  follow_clock(own_quota(key))
  follow_clock(shared_quota(limit))
  return states[key], limit
end

local function quotas_of(key)
  local _, limit = load_key(key)
  return {own_quota(key), shared_quota(limit)}
end

-- Returns the time at which a quota allows a claim, or infinity if all of its permits are in use.
local function quota_due(quota)
  local usage = quota.usage
  if quota.at_once > 0 and (usage.running or 0) >= quota.at_once then return math.huge end
  return math.max(next_after(usage.turn, quota.interval), usage.paused_until or 0)
end

-- Returns the time at which a key may start a task, regardless of the other keys.
local function key_due(key)
  local state, limit = load_key(key)
  local due = quota_due(own_quota(key))
  if not limit.is_fair then due = math.max(due, limit.paused_until or 0) end
  if (limit.debounce or 0) > 0 and state.newest_at and not state.resumed then
    local latest = limit.debounce_max > 0 and state.oldest_at + limit.debounce_max or math.huge
    due = math.max(due, math.min(state.newest_at + limit.debounce, latest))
  end
  return due
end

-- Returns whether a key's tasks count toward an `at_once`, and whether they count toward a rate.
local function restrictions_of(key)
  local own, shared = unpack(quotas_of(key))
  return own.at_once + shared.at_once > 0, own.interval + shared.interval > 0
end

local function weight_of(key) return override_of(key).weight or load_limit(limit_name_of(key)).weight or 1 end

-- Sets a limit's rule, and applies its override. If that changes anything, `announce` reschedules the waiting keys.
local function apply_rule(name, rule, is_unowned)
  local limit = load_limit(name)
  local override = is_unowned and {} or override_of(name)
  local declared = {at_once = rule.at_once, interval = rule.interval}
  for field, value in pairs(rule) do
    value = override[field] or value
    if limit[field] ~= value and next(limit.queues) then limit.cursor = '0' end
    limit[field] = value
  end
  limit.declared = next(override) and declared or nil
  limit.weight = override.weight
  limit.is_unowned = is_unowned
end
