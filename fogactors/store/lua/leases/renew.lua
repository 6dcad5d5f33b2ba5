-- Extends a lease. Returns 0 if the lease is lost.

--- @keys lease, fence
--- @args owner, token, ttl_ms

if redis.call('GET', lease) == owner and redis.call('GET', fence) == token then
  return redis.call('PEXPIRE', lease, ttl_ms)
end
return 0
