-- Deletes a batch of the cancellations whose review time is before the horizon. Returns 1 if work remains.

--- @include budget/_core
--- @import fogactors.store.pending: BATCH, FOREVER_S
--- @import fogactors.store.results: CANCELLED
--- @args horizon_ms:number

local forever = FOREVER_S * 1000
local first_pending = now_ms() + forever / 2

local function scored(least, most)
  local range = {string.format('%.0f', least), string.format('%.0f', most)}
  return checked('ZRANGE', CANCELLED, range[1], range[2], 'BYSCORE', 'LIMIT', 0, BATCH, 'WITHSCORES')
end

ignore_memory_limit()
-- Versions 0.3 and 0.4 stored a fixed expiry time, which becomes the review time.
if not checked('HGET', USAGE, 'has_reviewed') then
  local old = scored(0, first_pending)
  for i = 1, #old, 2 do redis.call('ZADD', CANCELLED, string.format('%.0f', old[i + 1] + forever), old[i]) end
  if #old > 0 then return 1 end
  redis.call('HSET', USAGE, 'has_reviewed', 1)
end
local abandoned = scored(first_pending, horizon_ms + forever)
for i = 1, #abandoned, 2 do redis.call('ZREM', CANCELLED, abandoned[i]) end
return #abandoned == 2 * BATCH and 1 or 0
