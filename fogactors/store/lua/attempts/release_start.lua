-- Removes the start of an attempt. A missing start may still be in transit on another connection, so a marker is left
-- for it. A full store may reject the marker, but then it also rejects the start.

--- @keys starts_key, released_key, attempt_key
--- @args start, ttl_ms, is_revocable:boolean

if redis.call('SREM', starts_key, start) == 0 then
  redis.pcall('SET', released_key, '1', 'PX', ttl_ms)
elseif is_revocable and redis.call('SCARD', starts_key) == 0 then
  redis.call('DEL', attempt_key)
end
return 0
