-- Functions for a flow's ready steps, which are sorted into one range of scores for each queue.

--- @include flows/_reading
--- @include flows/_windows
--- @import fogactors.features.flows.model: PAGE

local RANGE, DEFERRED = 2^36, 2^50 -- The width of a range of scores in `ready`, and the start of the last range.

local function first_ready(ready, low, high, count)
  return redis.call('ZRANGE', ready, low, high, 'BYSCORE', 'LIMIT', 0, count)
end

-- Moves the steps between two scores to the ranges of their queues. Returns true if more steps may remain.
local function sort_ready(flow, low, high)
  local ready = flow .. ':ready'
  local numbers, scores, arguments = first_ready(ready, low, high, PAGE), {}, {}
  for _, number in ipairs(numbers) do
    local node = node_of(flow, number)
    local queue = 'queue:' .. (node.queue or '')
    local field = queue .. ' ' .. (node.name or '') -- This holds the last score of the task in this queue.
    local score = scores[field] or tonumber(redis.call('HGET', flow, field) or redis.call('HGET', flow, queue))
    if not score then
      score = RANGE * redis.call('HINCRBY', flow, 'queues', 1)
      redis.call('HSET', flow, queue, score)
    end
    scores[field] = score + 1
    arguments[#arguments + 1], arguments[#arguments + 2] = score + 1, number
  end
  for field, score in pairs(scores) do redis.call('HSET', flow, field, score) end
  if #numbers > 0 then redis.call('ZADD', ready, unpack(arguments)) end
  return #numbers == PAGE
end

-- Iterates over the queues that have ready steps. Yields the name and the lowest and highest scores of each.
local function ready_queues(flow)
  local ready, low = flow .. ':ready', RANGE
  return function()
    local first = redis.call('ZRANGE', ready, low, DEFERRED - 1, 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')
    if not first[1] then return end
    low = (math.floor(first[2] / RANGE) + 1) * RANGE
    return node_of(flow, first[1]).queue or '', low - RANGE, low - 1
  end
end
