-- Deletes a service's rate states from a page of the idle keys, and its limits once they are unused. Returns the next
-- cursor.

--- @include limits/_damage
--- @import fogactors.features.limits.store: BATCH, DISMISSED, IDLE, LIMITS, OVERRIDES, READY, STARTS, SWEEPS
--- @args service, cursor, queues:list

local function is_own(name) return string.sub(name, 1, #service + 1) == service .. ' ' end

return run(function()
  local page = call('ZSCAN', IDLE, cursor, 'COUNT', BATCH)
  for i = 1, #page[2], 2 do
    local key = page[2][i]
    if is_own(key) then
      call('ZREM', IDLE, key)
      local state = load_key(key) -- `save` deletes a state that has neither tasks nor a recent start.
      state.turn = nil
      state.start = nil
    end
  end

  local has_tasks = false
  for _, name in ipairs(call('HKEYS', LIMITS)) do
    if is_own(name) then
      local limit = load_limit(name)
      limit.is_unowned = true
      limit.reset_at = nil
      call('UNLINK', STARTS .. name)
      count_idle(limit, -(limit.idle or 0))
      has_tasks = has_tasks or next(limit.queues) ~= nil or limit.suspended ~= nil
    end
  end
  if not has_tasks then
    for _, name in ipairs(call('HKEYS', OVERRIDES)) do
      if is_own(name) then call('HDEL', OVERRIDES, name) end
    end
    for _, queue in ipairs(queues) do call('UNLINK', READY .. queue, DISMISSED .. queue) end
    call('HDEL', SWEEPS, service)
  end
  save()
  return page[1]
end)
