-- The function that ends a stream.

--- @include budget/_core

-- Sets the state of a stream, which then expires and is evicted like a result.
local function close_stream(stream, state, reserved, ttl_ms)
  ignore_memory_limit()
  recharge('steps', reserved, redis.call('PTTL', stream), 0)
  redis.call('HDEL', stream, '')
  redis.call('HSET', stream, 'state', state)
  redis.call('PEXPIRE', stream, ttl_ms)
  index_results({stream}, reserved, ttl_ms)
end
