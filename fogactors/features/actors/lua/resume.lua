-- Replaces the `expected` problem of a paused actor, and resumes the actor. Returns 1 on success.

--- @include actors/_inspection
--- @args address, expected, problem

local service = string.match(address, '^[^/]*')
local problems, wakeups = P .. 'problems:' .. service, P .. 'wakeups:' .. service
local stored = call('HGET', problems, address)
if stored == problem then return 1 end
-- A worker that holds the actor has already read the problem, and would overwrite it.
if stored ~= expected or not call('ZSCORE', wakeups, 'paused ' .. address) then return 0 end
call('HSET', problems, address, problem)
call('ZADD', wakeups, 0, 'paused ' .. address)
call('PUBLISH', P .. 'wake:' .. service, '{}')
return 1
