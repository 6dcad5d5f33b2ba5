-- Returns the address and the start of the first message of the next ready actor, unless a worker is busy.

--- @include actors/_inspection
--- @args actor_type

if has_busy_worker(string.match(actor_type, '^[^/]*')) then return false end
local function first(list) return call('LINDEX', P .. list .. actor_type, 0) end
local address = first('ready:') or first('suspects:') or first('outboxes:')
return address and address .. string.sub(call('LINDEX', P .. 'box:' .. address, 0) or '', 1, 200)
