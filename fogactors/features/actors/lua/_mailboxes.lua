-- Functions that append to mailboxes. A script that uses them must call `finish` at the end. See
-- `fogactors.features.actors.store`.

--- @include budget/_core
--- @import fogactors.features.actors.store: BACKUP_WAKE_MS, OUTBOX, PREFIX
--- @import fogactors.store.budget: KEY_BYTES

local call, P = checked, PREFIX
local added, woken = 0, {} -- The change in the size of all mailboxes, and the lists whose workers must be notified.

local function type_of(address) return string.match(address, '^[^/]*/[^/]*') end

local UTF8 = {
  '[\194-\223]_', '\224[\160-\191]_', '[\225-\236\238\239]__', '\237[\128-\159]_',
  '\240[\144-\191]__', '[\241-\243]___', '\244[\128-\143]__',
}

-- Returns whether text is a well-formed address, in valid UTF-8.
local function is_address(text)
  if type(text) ~= 'string' or #text > 2000 or not string.find(text, '^[^/%c]+/[^/%c]+/%C+$') then return false end
  for _, sequence in ipairs(UTF8) do
    if not string.find(text, '[\128-\255]') then return true end
    text = string.gsub(text, string.gsub(sequence, '_', '[\128-\191]'), 'x')
  end
  return not string.find(text, '[\128-\255]')
end

-- Each `redis.call` has a high fixed cost, so writes to the same key are collected and sent as one command.
local deferred, deferred_keys = {}, {}

-- Adds one or two arguments to a key's deferred command, and returns whether that command is new.
-- All writes to a key between two flushes must use the same command.
local function defer(command, key, first, second)
  local values, is_new = deferred[key], not deferred[key]
  if is_new then
    values = {command = command}
    deferred[key], deferred_keys[#deferred_keys + 1] = values, key
  end
  values[#values + 1] = first
  values[#values + 1] = second
  return is_new
end

local function flush()
  for _, key in ipairs(deferred_keys) do
    local values = deferred[key]
    for i = 1, #values, 1000 do call(values.command, key, unpack(values, i, math.min(i + 999, #values))) end
  end
  deferred, deferred_keys = {}, {}
end

local function offer(address, list)
  local name = type_of(address)
  local key = P .. (string.sub(address, #name + 2, #name + 1 + #OUTBOX) == OUTBOX and 'outboxes:' or list) .. name
  if defer('RPUSH', key, address) and call('LLEN', key) == 0 then
    woken[key] = string.match(address, '^[^/]*')
    call('SADD', P .. 'types', name)
  end
end

local function box_bytes(address) return 2 * (KEY_BYTES + #address) end

local function push(address, body)
  added = added + #body
  if call('RPUSH', P .. 'box:' .. address, body) > 1 then return end
  added = added + box_bytes(address)
  offer(address, 'ready:')
end

-- Notifies the clients that are waiting for an actor's record to change.
local has_watchers
local function announce_change(service, address)
  if has_watchers == nil then has_watchers = call('EXISTS', P .. 'watched:' .. service) == 1 end
  if has_watchers and call('EXISTS', P .. 'watched:' .. address) == 1 then
    call('PUBLISH', P .. 'changes:' .. service, '["' .. string.gsub(address, '[\\"]', '\\%0') .. '"]')
  end
end

-- Wakes the worker that has been idle the longest among those that can run a type. Returns false if there is none.
local function wake_one(name)
  local service = string.match(name, '^[^/]*')
  local channel = P .. 'wake:' .. service
  repeat
    local worker = redis.pcall('ZPOPMIN', P .. 'idle:' .. name)[1]
    if not worker then return false end
  until call('PUBLISH', channel .. '/' .. worker, '{}') > 0
  -- That worker may be frozen or unreachable, so also schedule a delayed wakeup of all workers. This backup wakeup
  -- covers every message that arrives before it is due.
  if redis.pcall('SET', P .. 'backup:' .. service, '', 'NX', 'PX', BACKUP_WAKE_MS) then
    call('PUBLISH', channel, '{"is_backup":true}')
  end
  return true
end

local function finish()
  flush()
  if added ~= 0 then charge('actor_messages', added) end
  for key, service in pairs(woken) do
    local has_work = key == P .. 'wakeups:' .. service or call('LLEN', key) > 0
    local ready_type = string.match(key, '^' .. P .. 'ready:(.*)$')
    if has_work and not (ready_type and wake_one(ready_type)) then call('PUBLISH', P .. 'wake:' .. service, '{}') end
  end
end
