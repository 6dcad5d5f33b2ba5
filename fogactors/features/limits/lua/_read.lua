-- Functions that read the fair queues. `fogactors.features.limits.store` describes the keys.

--- @import fogactors.features.limits.store: LISTS

local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6

local function limit_name_of(key) return string.match(key, '^(.*) ') end

-- Returns the member of `CANCELLED_KEYS` that applies to a task.
local function cancellation_of(task)
  local service, hash = string.match(task.key, '^(%S*) %S+ (.*)')
  return service .. ' ' .. string.match(task.per or '', '[^.]*$') .. ' ' .. hash
end

local function list_prefix(key, queue) return key .. '\n' .. queue .. '\n' end

-- Returns the first task in one of a key's lists, after `skipped` others, or nil if there is none.
local function head_of(key, queue, call, skipped)
  local prefix = list_prefix(key, queue)
  local member = call('ZRANGE', LISTS, '[' .. prefix, '(' .. prefix .. '~', 'BYLEX', 'LIMIT', skipped or 0, 1)[1]
  local level, position, id = string.match(member or '', '^(%d)(%d+) (.*)', #prefix + 1)
  return id and {level = tonumber(level), position = tonumber(position), id = id}
end

-- Returns the time at which the rate allows a start, given the previous start. A changed rate counts from that start.
local function next_after(previous, interval)
  if not previous or interval == 0 then return 0 end
  return previous + interval
end
