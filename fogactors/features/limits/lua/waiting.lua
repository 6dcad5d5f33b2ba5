-- Returns the current time, and a row for each of the largest keys: its limit, its state, and the first members of
-- its lists. If `names` is not empty, only the keys of those limits are included.

--- @include limits/_read
--- @import fogactors.features.limits.store: KEY_STATES, LIMITS, LISTS, SAMPLED_KEYS, SIZES
--- @args count:number, names:list

local is_wanted, rows = {}, {}
for _, name in ipairs(names) do is_wanted[name] = true end

local function add_row(key)
  local state = redis.call('HGET', KEY_STATES, key)
  local members = {}
  for queue in pairs(cjson.decode(state).queues) do
    local prefix = list_prefix(key, queue)
    local page = redis.call('ZRANGE', LISTS, '[' .. prefix, '(' .. prefix .. '~', 'BYLEX', 'LIMIT', 0, count)
    for _, member in ipairs(page) do members[#members + 1] = string.sub(member, #prefix + 1) end
  end
  table.sort(members)
  rows[#rows + 1] = {redis.call('HGET', LIMITS, limit_name_of(key)) or '', state, members}
end
-- A corrupt key must not hide the others.
for _, key in ipairs(redis.call('ZRANGE', SIZES, 0, SAMPLED_KEYS - 1)) do
  if #names == 0 or is_wanted[limit_name_of(key)] then pcall(add_row, key) end
end
return {string.format('%.6f', now), rows}
