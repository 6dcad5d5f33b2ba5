-- Adds the cancellations that the store has lost.

--- @keys cancelled
--- @args keep_ms:number, members:list

local expires = redis.call('TIME')[1] * 1000 + keep_ms
for _, member in ipairs(members) do redis.call('ZADD', cancelled, 'NX', expires, member) end
