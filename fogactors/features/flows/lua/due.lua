-- Returns up to `limit` flows that are due, and hides them from other callers for `lease_ms`.

--- @include budget/_core
--- @include flows/_reading
--- @args limit, lease_ms:number

local now = now_ms()
local due = redis.call('ZRANGE', DUE, '-inf', now, 'BYSCORE', 'LIMIT', 0, limit)
if #due > 0 then ignore_memory_limit() end
for _, each in ipairs(due) do redis.call('ZADD', DUE, now + lease_ms, each) end
return due
