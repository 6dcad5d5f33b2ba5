-- Functions that confine damage. The limits that it affects are deleted, and workers restore their tasks from the
-- backups. The rest of the script continues.

--- @include limits/_write
--- @import fogactors.features.limits.store: BATCH, BODIES, CHANNEL, CLAIMS, KEY_STATES, LIMITS, LISTS, OWNERS, SIZES
--- @import fogactors.features.limits.store: STARTS, SWEEPS, TASKS, USAGE

local function starts_with(text, prefix) return string.sub(text, 1, #prefix) == prefix end

-- Returns what the keys of a limit start with, given one of those keys or a permit for it. Otherwise, returns nil.
local function limit_prefix_of(key) return string.match(key, '^%S* %S+ ') end

local function delete_task(id)
  call('HDEL', BODIES, id)
  if call('HDEL', TASKS, id) == 1 then on_stored(id, -1) end
end

local function delete_tasks(prefix)
  for _, member in ipairs(call('ZRANGE', LISTS, '[' .. prefix, '(' .. prefix .. '\255', 'BYLEX')) do
    call('ZREM', LISTS, member)
    delete_task(string.match(member, '\n%d+ (.*)') or '')
  end
  for _, permit in ipairs(call('ZRANGE', CLAIMS, 0, -1)) do
    if starts_with(permit, prefix) then
      call('ZREM', CLAIMS, permit)
      delete_task(string.match(permit, '\n%S+ %S+ %S+ (.*)') or '')
    end
  end

  -- A dismissed task is in neither set.
  local ids, field = call('HKEYS', TASKS), '"key":' .. string.sub(encode(prefix), 1, -2)
  for first = 1, #ids, BATCH do
    for i, text in ipairs(call('HMGET', TASKS, unpack(ids, first, math.min(#ids, first + BATCH - 1)))) do
      if string.find(text, field, 1, true) then delete_task(ids[first + i - 1]) end
    end
  end
end

local function delete_keys(prefix)
  for _, key in ipairs(call('HKEYS', KEY_STATES)) do
    if starts_with(key, prefix) then
      call('HDEL', KEY_STATES, key)
      call('ZREM', SIZES, key)
    end
  end
  for key in pairs(states) do
    if starts_with(key, prefix) then states[key] = nil end
  end
end

-- Empties the limits whose keys start with a prefix, and recounts the memory of the others.
local function reset_limits(prefix)
  local names, bytes = {}, 0
  for _, name in ipairs(call('HKEYS', LIMITS)) do names[name] = true end
  for name in pairs(limits) do names[name] = true end
  if limit_prefix_of(prefix) then names[limit_name_of(prefix)] = true end
  for name in pairs(names) do
    if starts_with(name .. ' ', prefix) then
      for queue in pairs((limits[name] or {}).queues or {}) do call('UNLINK', turns_of(name, queue)) end
      limits[name] = new_limit()
      limits[name].reset_at = now
      call('UNLINK', STARTS .. name)
      call('HDEL', OWNERS, name)
    else -- A corrupt record counts as empty until a script needs it.
      local text = not limits[name] and call('HGET', LIMITS, name)
      bytes = bytes + (tonumber(text and string.match(text, '"bytes":(%d+)') or (limits[name] or {}).bytes) or 0)
    end
  end
  added_bytes = 0
  call('HSET', USAGE, 'bytes', bytes)
end

-- Runs a function that changes only the limits whose keys start with `prefix`, and returns its result. If their data is
-- corrupt or the function fails, sets those limits aside and returns nil. Without a prefix, `run` handles the failure.
local function guarded(prefix, work, ...)
  local is_done, result = pcall(work, ...)
  if is_done then return result end
  if not prefix or type(result) == 'table' and (result.rejection or result.is_shared) then error(result, 0) end

  if type(result) == 'table' and result.is_shared == false then call('UNLINK', result.corrupt_key) end
  delete_tasks(prefix)
  delete_keys(prefix)
  reset_limits(prefix)
  local service = string.match(prefix, '^%S*')
  call('HDEL', SWEEPS, service)
  call('PUBLISH', CHANNEL .. service, '{}')
  local cause = type(result) == 'string' and ' (' .. result .. ')' or ''
  local subject = 'the fair queues of ' .. prefix .. 'that workers restore from their backups'
  set_aside(type(result) == 'table' and result.corrupt_key or TASKS, subject .. cause)
end

-- Replaces the oldest tasks of each key that the script has loaded, and adds the key to the rotation.
local function schedule_loaded_keys()
  for key in pairs(states) do
    guarded(limit_prefix_of(key), function()
      replace_oldest(key)
      schedule(key)
    end)
  end
end

-- Writes back the cached records, and notifies the workers. Returns the `wait_for` of each notified set.
local function save()
  for key, state in pairs(states) do guarded(limit_prefix_of(key), save_key, key, state) end
  for name in pairs(limits) do
    if not guarded(name .. ' ', save_limit, name) then save_limit(name) end
  end
  if added_bytes ~= 0 then call('HINCRBY', USAGE, 'bytes', added_bytes) end
  return notify()
end
