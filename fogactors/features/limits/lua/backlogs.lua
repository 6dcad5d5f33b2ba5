-- Returns a row for each limit that has waiting tasks: the name, the number of waiting tasks, whether that number is
-- partial, `at_once`, the interval, and the time until the last task starts (negative if unknown).

--- @include limits/_list
--- @import fogactors.features.limits.store: NAMES, SAMPLES, STATE

local function time_to_start(key, count, at_once, interval)
  local known = redis.pcall('HMGET', STATE .. key, 'next_start', 'interval', 'run_s')
  local run = at_once > 0 and tonumber(known[3]) or 0
  if interval == 0 and at_once > 0 and run == 0 then return -1 end
  local by_rate = math.max(0, rescale(known[1], known[2], interval) - now) + (count - 1) * interval
  return math.max(by_rate, run > 0 and count * run / at_once or 0)
end

local reply = {}
local function add_row(name)
  select_limit(name)
  local count = checked('ZCOUNT', tickets, now, '+inf')
  local known = checked('HMGET', rule, 'at_once', 'interval', 'partial_until')
  local at_once, interval = tonumber(known[1]) or 0, tonumber(known[2]) or 0
  if count > 0 and (at_once > 0 or interval > 0) then
    -- Evenly spaced samples find every key that has a large part of the backlog, however many keys there are.
    local length, rank, longest = checked('ZCARD', waiting), 0, -1
    while rank < length do
      local hash = string.match(checked('ZRANGE', waiting, rank, rank)[1], '^%S*')
      local first, after = rank_from(hash .. ' '), rank_from(hash .. ' ~')
      local own = hash == '' and count or math.min(after - first, count)
      longest = math.max(longest, time_to_start(name .. ' ' .. hash, own, at_once, interval))
      rank = math.max(after, rank + math.ceil(length / SAMPLES))
    end
    local is_partial = now < (tonumber(known[3]) or 0) and 1 or 0
    reply[#reply + 1] = {name, count, is_partial, at_once, tostring(interval), tostring(longest)}
  end
end
-- A corrupt limit must not hide the others.
for _, name in ipairs(checked('ZRANGE', NAMES, now, '+inf', 'BYSCORE', 'LIMIT', 0, 1000)) do pcall(add_row, name) end
return reply
