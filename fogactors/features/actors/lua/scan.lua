-- Returns the next cursor, which is '0' at the end, and a page of a hash's fields without their values.

--- @args key, cursor

local page, fields = redis.call('HSCAN', key, cursor, 'COUNT', 1000), {}
for i = 1, #page[2], 2 do fields[#fields + 1] = page[2][i] end
return {page[1], fields}
