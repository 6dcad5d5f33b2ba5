-- Returns the current time, all limits, and a row for each of the largest keys: its name, its state, and the seconds
-- for which its oldest task has waited.

--- @include limits/_read
--- @import fogactors.features.limits.store: KEY_STATES, LIMITS, SAMPLED_KEYS, SIZES

local limits, rows = redis.call('HGETALL', LIMITS), {}

local function add_row(key)
  local text = redis.call('HGET', KEY_STATES, key)
  local oldest = now * 1e6
  for queue in pairs(cjson.decode(text).queues) do
    oldest = math.min(oldest, head_of(key, queue, redis.call).position)
  end
  rows[#rows + 1] = {key, text, tostring(now - oldest / 1e6)}
end
-- A corrupt key must not hide the others.
for _, key in ipairs(redis.call('ZRANGE', SIZES, 0, SAMPLED_KEYS - 1)) do pcall(add_row, key) end
return {string.format('%.6f', now), limits, rows}
