-- Merges `changes` into the override of a limit, or of its keys with the given hashes. If `changes` is empty, removes
-- the override and ends any pause. Returns the new override, 'full' if there are too many, or whether it removed one.

--- @include limits/_damage
--- @import fogactors.features.limits.store: CHANNEL, MAX_OVERRIDES, OVERRIDES
--- @args name, hashes:list, changes:json

-- Changes the override of a limit or a key. Returns whether it had an override or was paused.
local function change(target, usage)
  local override = override_of(target)
  local had_effect = next(override) ~= nil or (usage.paused_until or 0) > now
  if next(changes) then
    for field, value in pairs(changes) do override[field] = value end
    store(OVERRIDES, target, override)
  else
    call('HDEL', OVERRIDES, target)
    overrides[target] = {}
    usage.paused_until = nil
  end
  return had_effect
end

local function change_limit()
  local limit = load_limit(name)
  local had_effect = change(name, limit)
  local declared = limit.declared or {at_once = limit.at_once, interval = limit.interval}
  if not limit.is_unowned then apply_rule(name, declared) end
  if next(limit.queues) then limit.cursor = '0' end
  call('PUBLISH', CHANNEL .. string.match(name, '^%S*'), '{}')
  return had_effect
end

local function change_key(key)
  local state = load_key(key)
  local had_effect = change(key, state)
  state.unused_turns = nil
  schedule(key)
  return had_effect
end

return run(function()
  local first = hashes[1] and name .. ' ' .. hashes[1] or name
  if next(changes) and not call('HGET', OVERRIDES, first) and call('HLEN', OVERRIDES) >= MAX_OVERRIDES then
    return 'full'
  end
  local had_effect = #hashes == 0 and guarded(name .. ' ', change_limit)
  for _, hash in ipairs(hashes) do had_effect = guarded(name .. ' ', change_key, name .. ' ' .. hash) or had_effect end
  save()
  if next(changes) then return call('HGET', OVERRIDES, first) end
  return had_effect and 1 or 0
end)
