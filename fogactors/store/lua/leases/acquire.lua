-- Returns the fencing token, or 0 if the lease has another owner. The fence never expires.

--- @keys lease, fence
--- @args owner, ttl_ms

local holder = redis.call('GET', lease)
if holder == owner then
  redis.call('PEXPIRE', lease, ttl_ms)
  return tonumber(redis.call('GET', fence))
end
if holder then return 0 end
redis.call('SET', lease, owner, 'PX', ttl_ms)
return redis.call('INCR', fence)
