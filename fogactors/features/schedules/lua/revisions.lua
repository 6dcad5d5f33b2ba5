-- Returns the ID and the revision of each of a service's schedules. The range covers the prefix `<service>/`, because
-- `0` follows `/` in ASCII.

--- @import fogactors.features.schedules.store: STATE
--- @keys all_ids
--- @args service, limit

local found = {}
local ids = redis.call('ZRANGE', all_ids, '[' .. service .. '/', '(' .. service .. '0', 'BYLEX', 'LIMIT', 0, limit)
for _, id in ipairs(ids) do
  local revision = redis.pcall('HGET', STATE .. id, 'revision')
  if type(revision) == 'string' then found[#found + 1] = {id, revision} end
end
return found
