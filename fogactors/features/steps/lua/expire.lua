-- Makes the steps of a finished task evictable. Returns 1 if the task holds any results.

--- @include steps/_size
--- @keys held_list
--- @args ttl_ms

if redis.call('HDEL', steps, '') == 1 then
  refund()
  index_results({steps}, size, ttl_ms)
end
redis.call('PEXPIRE', steps, ttl_ms)
return redis.call('EXISTS', held_list)
