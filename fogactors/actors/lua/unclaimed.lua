-- Returns the address and the start of the first message of the next ready actor, unless a worker is busy.

--- @include actors/_inspection
--- @args actor_type

if has_busy_worker(string.match(actor_type, '^[^/]*')) then return false end
local address = call('LINDEX', P .. 'ready:' .. actor_type, 0) or call('LINDEX', P .. 'suspects:' .. actor_type, 0)
return address and address .. string.sub(call('LINDEX', P .. 'box:' .. address, 0) or '', 1, 200)
