-- Discards an actor's messages. With `deletes`, it also deletes the actor's state and timers.

--- @include actors/_mailboxes
--- @import fogactors.features.actors.store: RECORD_BYTES
--- @import fogactors.store.budget: KEY_BYTES
--- @args address, deletes:boolean

local name, service, key = string.match(address, '^(([^/]*)/[^/]*)/(.*)$')
local STATES, TIMERS, BOX = P .. 'state:' .. name, P .. 'timers:' .. service, P .. 'box:' .. address
ignore_memory_limit()

local function decoded(text)
  local is_json, value = pcall(cjson.decode, text)
  return is_json and type(value) == 'table' and value or {}
end

-- A worker that holds the actor would commit turns for the discarded messages, so it must lose its lease.
local holder = call('HGET', P .. 'holders:' .. service, address)
if holder and call('ZREM', P .. 'held:' .. holder, address) == 1 then
  call('HSET', P .. 'fence:' .. service, holder, -1)
end
call('HDEL', P .. 'holders:' .. service, address)
call('HDEL', P .. 'problems:' .. service, address)
call('HDEL', P .. 'crashes:' .. service, address, 'probation ' .. address)
call('ZREM', P .. 'wakeups:' .. service, 'paused ' .. address)
for _, body in ipairs(call('LRANGE', BOX, 0, -1)) do
  local once = string.find(body, '"idempotency_key"', 1, true) and decoded(body).idempotency_key
  if type(once) == 'string' then call('UNLINK', P .. 'reply:' .. address .. '\n' .. once) end
  added = added - #body
end
if call('UNLINK', BOX) == 1 then added = added - box_bytes(address) end

local record = call('HGET', STATES, key)
local timers, size = record and decoded(record)[3], RECORD_BYTES + #key + #(record or '')
for _, timer in pairs(type(timers) == 'table' and timers or {}) do
  local member = table.concat({address, timer[2], timer[1]}, '\n')
  -- A due timer's message may have been discarded with the mailbox, so a timer that is kept must be scheduled again.
  if deletes then call('ZREM', TIMERS, member) else call('ZADD', TIMERS, 'NX', timer[4], member) end
  size = size + KEY_BYTES + #address
end
if deletes and record then
  call('HDEL', STATES, key)
  charge('actor_states', 0 - size)
  announce_change(service, address)
end

for _, list in ipairs({P .. 'ready:' .. name, P .. 'suspects:' .. name, P .. 'outboxes:' .. name}) do
  for _, first in ipairs(call('LRANGE', list, 0, 99)) do -- Workers skip any empty mailboxes that are still listed.
    if call('LLEN', P .. 'box:' .. first) > 0 then break end
    call('LTRIM', list, 1, -1)
  end
end
call('PUBLISH', P .. 'wake:' .. service, '{}')
finish()
