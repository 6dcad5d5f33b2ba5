-- Removes the runs of error handlers that the broker has confirmed from the outbox.

--- @include flows/_flow
--- @args runs:list

ignore_memory_limit()
for _, run in ipairs(runs) do
  if redis.call('ZREM', handlers, run) == 1 then
    grow(flow, 0 - #redis.call('HGET', flow, 'failure:' .. run))
    redis.call('HDEL', flow, 'failure:' .. run)
  end
end
