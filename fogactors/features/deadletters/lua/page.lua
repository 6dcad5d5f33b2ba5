-- Reads up to `count` entries, starting at an offset and skipping the first `skip` of them. Returns their IDs and
-- offsets in pairs, the entries, and the updates.

--- @include deadletters/_index
--- @args offset, skip, count

local ranked = redis.call('ZRANGE', ORDER, offset, '+inf', 'BYSCORE', 'LIMIT', skip, count, 'WITHSCORES')
if #ranked == 0 then return {ranked, ranked, ranked} end
local ids = {}
for i = 1, #ranked, 2 do ids[#ids + 1] = ranked[i] end
return {ranked, redis.call('HMGET', ENTRIES, unpack(ids)), redis.call('HMGET', UPDATES, unpack(ids))}
