-- Returns -1 if no attempt has started, or else the number of starts of this copy of the task.

--- @keys attempt_key, starts_key
--- @args copy

if redis.call('TYPE', attempt_key).ok ~= 'string' then return -1 end
local known = redis.call('GET', attempt_key)
if string.sub(known, 1, 2) == '0 ' then return -1 end
if known ~= copy or redis.call('TYPE', starts_key).ok ~= 'set' then return 0 end
return redis.call('SCARD', starts_key)
