-- The keys of a limit, and functions for its waiting list. See `fogactors.features.limits.store`.

--- @include damage/_checked
--- @import fogactors.features.limits.store: KEEP_S, MAX_RECHECK_S, NAMES, RULE, TICKETS, WAITING

local KEEP_LIST = MAX_RECHECK_S + KEEP_S
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
local rule, waiting, tickets

local function select_limit(name)
  rule, waiting, tickets = RULE .. name, WAITING .. name, TICKETS .. name
end
local function first_from(text) return checked('ZRANGE', waiting, '[' .. text, '+', 'BYLEX', 'LIMIT', 0, 1)[1] end
local function rank_from(text)
  local first = first_from(text)
  return first and checked('ZRANK', waiting, first) or checked('ZCARD', waiting)
end
local function keep_list(name)
  checked('ZREMRANGEBYSCORE', NAMES, '-inf', now)
  checked('ZADD', NAMES, now + KEEP_LIST, name)
  for _, each in ipairs({NAMES, rule, waiting, tickets}) do redis.call('PEXPIRE', each, KEEP_LIST * 1000) end
end

-- Converts a key's next start time to the current interval, so that a changed rate counts from the last start.
-- The result is capped, because the store's clock may have been set back since the last start.
local function rescale(next_start, old_interval, interval)
  if not next_start then return 0 end
  return math.min(next_start + (interval - old_interval), now + interval)
end

local function quoted(text)
  return '"' .. string.gsub(text, '[%c"\\]', function(it) return string.format('\\u%04x', string.byte(it)) end) .. '"'
end
