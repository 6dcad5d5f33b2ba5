-- The common part of the scripts that operators use to inspect actors.

--- @import fogactors.features.actors.store: PREFIX

local call, P = redis.call, PREFIX

-- Returns up to `limit` fields of a hash, mapped to their values.
local function scan(key, limit)
  local cursor, found, count = '0', {}, 0
  repeat
    local page = redis.pcall('HSCAN', key, cursor, 'COUNT', math.min(limit, 1000))
    if page.err then break end -- A worker will replace the corrupt key.
    for i = 1, #page[2], 2 do
      if count < limit and not found[page[2][i]] then found[page[2][i]], count = page[2][i + 1], count + 1 end
    end
    cursor = page[1]
  until cursor == '0' or count == limit
  return found
end

local function sorted_keys(map)
  local keys = {}
  for key in pairs(map) do keys[#keys + 1] = key end
  table.sort(keys)
  return keys
end

local function has_busy_worker(service)
  for worker in pairs(scan(P .. 'fence:' .. service, 1000)) do
    if call('EXISTS', P .. 'lease:' .. worker) == 1 then return true end
  end
end
