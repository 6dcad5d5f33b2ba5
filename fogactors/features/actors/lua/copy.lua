-- Copies one actor from another store. Returns 0 if the actor already exists with other content.

--- @include actors/_mailboxes
--- @args address, digest, record, size, timers:json, bodies:list

local service, name, MIGRATED = string.match(address, '^[^/]*'), type_of(address), P .. 'migrated'
local states, key = P .. 'state:' .. name, string.sub(address, #name + 2)
local copied = call('HGET', MIGRATED, address)
if copied then return copied == digest and 1 or 0 end
-- Messages without a state, such as those of an outbox, can be appended to an existing actor.
if record ~= '' and (call('HGET', states, key) or call('LLEN', P .. 'box:' .. address) > 0) then return 0 end
local rejected = record ~= '' and rejection('actor_states') or #bodies > 0 and rejection('actor_messages')
if rejected then return rejected end
if record ~= '' then
  call('HSET', states, key, record)
  charge('actor_states', size)
end
for _, timer in ipairs(timers) do call('ZADD', P .. 'timers:' .. service, timer[2], timer[1]) end
for _, body in ipairs(bodies) do push(address, body) end
call('SADD', P .. 'types', name)
call('HSET', MIGRATED, address, digest)
call('PEXPIRE', MIGRATED, 30 * 86400000)
finish()
return 1
