-- Returns up to `limit` IDs that are older than a time, and how many of them are entries.

--- @include deadletters/_index
--- @args before_us, limit

local ids = redis.call('ZRANGE', AGES, '-inf', '(' .. before_us, 'BYSCORE', 'LIMIT', 0, limit)
local entries = 0
for _, id in ipairs(ids) do entries = entries + redis.call('HEXISTS', ENTRIES, id) end
return {ids, entries}
