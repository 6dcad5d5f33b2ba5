-- The outbox of a flow's handlers.

--- @include flows/_reading
--- @import fogactors.features.flows.model: PAGE, PAGE_BYTES

-- Returns a page of `HandlerRun`, and the time at which the first lease expires if the outbox is not empty.
local function take_handlers(flow, now, expires)
  local handlers = flow .. ':handlers'
  local found, runs, size = redis.call('ZRANGE', handlers, 0, PAGE - 1, 'WITHSCORES'), {}, 0
  for i = 1, #found, 2 do
    local run, lease = found[i], tonumber(found[i + 1])
    if lease > now or size >= PAGE_BYTES then break end
    local number = '-' .. string.match(run, '^%d+')
    local task, failure = unpack(redis.call('HMGET', flow, 'task:' .. number, 'failure:' .. run))
    local is_finish = node_of(flow, number).is_finish
    redis.call('ZADD', handlers, expires, run)
    runs[#runs + 1], size = {run, task, failure, lease > 0 and 1 or 0, is_finish and 1 or 0}, size + #task + #failure
  end
  return runs, tonumber(found[2])
end
