-- Writes and returns a new mark.

--- @include loss/_check
--- @import fogactors.store.loss: GAPS, MAX_GAPS

-- Removes the shorter half of the older gaps. Short-lived clients add many short gaps, and a restore leaves a long one.
local function trim_gaps()
  local older, lengths = redis.call('ZRANGE', GAPS, 0, MAX_GAPS / 2 - 1, 'WITHSCORES'), {}
  local function length(rank) return older[2 * rank + 2] - (tonumber(older[2 * rank + 1]) or math.huge) end
  for rank = 0, MAX_GAPS / 2 - 1 do lengths[rank + 1] = length(rank) end
  table.sort(lengths)
  for rank = MAX_GAPS / 2 - 1, 0, -1 do
    if length(rank) <= lengths[MAX_GAPS / 4] then redis.call('ZREMRANGEBYRANK', GAPS, rank, rank) end
  end
end

return reply(text(mark(function(new, newest)
  if last > 0 then return end
  redis.call('ZADD', GAPS, text(new), text(newest))
  if redis.call('ZCARD', GAPS) > MAX_GAPS then trim_gaps() end
end)))
