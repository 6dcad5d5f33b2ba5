-- Returns the keys of up to `count` actors of a type.

--- @include actors/_inspection
--- @args actor_type, count:number

return sorted_keys(scan(P .. 'state:' .. actor_type, count))
