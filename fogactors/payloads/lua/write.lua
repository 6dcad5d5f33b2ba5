-- Stores a part in memory. An upload that has lost its copy must not leave parts that the index does not know.

--- @include payloads/_index
--- @args copy, number, data

if entry_of(copy) then redis.call('SET', 'fog:payload:part:' .. copy .. ':' .. number, data) end
