-- Returns the address of the actor whose next message has waited longest, and that wait in milliseconds. It checks only
-- a type's first ready actor and a sample of its running actors.

--- @include actors/_inspection
--- @args actor_type

local now, slowest = call('TIME')[1] * 1000, {'', 0}
local function check(address, position)
  local body = redis.pcall('LINDEX', P .. 'box:' .. address, position)
  local start = type(body) == 'string' and string.sub(body, 1, 200) or ''
  local since = tonumber(string.match(start, '"sent_ms":(%d+)') or string.match(start, '"due_ms":(%d+)}$'))
  if since and now - since > slowest[2] then slowest = {address, now - since} end
end
check(call('LINDEX', P .. 'ready:' .. actor_type, 0) or '', 0)
for _, address in ipairs(sorted_keys(scan(P .. 'holders:' .. string.match(actor_type, '^[^/]*'), 1000))) do
  -- The first message of a held actor is already running.
  if string.sub(address, 1, #actor_type + 1) == actor_type .. '/' then check(address, 1) end
end
return slowest
