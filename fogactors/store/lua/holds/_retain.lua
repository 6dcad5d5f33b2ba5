-- Functions that set the expiry time of a result, which another task may hold.

--- @include budget/_core

local function hold_key(id) return 'fog:hold:on:' .. id end

local function report_unheld() redis.call('HSET', USAGE, 'unheld_at', now_ms()) end

-- Makes a finished task's keys expire after `ttl`. The first one is its result, which expires later if it is held.
local function retain(id, keys, bytes, ttl)
  for _, key in ipairs(keys) do redis.call('PEXPIRE', key, ttl) end
  local held = redis.call('PTTL', hold_key(id))
  if held > 0 and has_room('held_results') then
    ttl = math.max(ttl + 2 * TOLERANCE, held) -- The new expiry time also protects the key from an earlier index entry.
    redis.call('PEXPIRE', keys[1], ttl)
    if redis.call('SADD', hold_key(id), ' ' .. bytes .. ' ' .. keys[1]) == 1 then
      charge('held_results', bytes, ttl)
      budget.held_results, budget.spare = budget.held_results + bytes, budget.spare - bytes
    end
  else
    if held > 0 then report_unheld() end
    index_results(keys, bytes, ttl)
  end
end
