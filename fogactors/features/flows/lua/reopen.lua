-- Makes a flow publish its unfinished steps again, once for each data `loss`. Attempt records are deleted, because the
-- executor would otherwise reject the republished steps as duplicates.

--- @include flows/_flow
--- @args loss

if not redis.call('ZSCORE', DUE, id) or redis.call('HGET', flow, 'reopened') == loss then return end
ignore_memory_limit()
redis.call('HSET', flow, 'reopened', loss, 'gap', 1)
for _, step in ipairs(redis.call('ZRANGE', taken, 0, -1)) do
  redis.call('ZADD', taken, 0, step)
  redis.call('PEXPIRE', 'fog:attempt:' .. number_at(flow, 'generation:' .. step) .. ':' .. id .. '.' .. step, 0)
end
redis.call('ZADD', DUE, 'LT', now_ms(), id)
