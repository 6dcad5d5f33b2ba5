-- Returns the IDs of the tasks to which a key's cancellation applies, among its claimed tasks and the next page of its
-- waiting ones. Also returns the last member of that page, or false if no page follows.

--- @include limits/_read
--- @import fogactors.features.limits.store: CANCELLED_KEYS, CLAIMS, LISTS, TASKS
--- @args key, after, count:number

local ids = {}

local function add_if_cancelled(id)
  local task = cjson.decode(redis.call('HGET', TASKS, id))
  local cancelled_at = task.key == key and tonumber(redis.call('ZSCORE', CANCELLED_KEYS, cancellation_of(task)))
  if cancelled_at and (task.created or 0) <= cancelled_at then ids[#ids + 1] = id end
end

-- A corrupt task must not hide the others.
for _, permit in ipairs(redis.call('ZRANGE', CLAIMS, 0, -1)) do
  local holder_key, id = string.match(permit, '^([^\n]*)\n%S+ %S+ %S+ (.*)')
  if holder_key == key or holder_key == '' then pcall(add_if_cancelled, id) end
end
local first = after ~= '' and after or key .. '\n'
local page = redis.call('ZRANGE', LISTS, '(' .. first, '(' .. key .. '\n\255', 'BYLEX', 'LIMIT', 0, count)
for _, member in ipairs(page) do pcall(add_if_cancelled, string.match(member, '\n%d+ (.*)')) end
return {ids, page[count] or false}
