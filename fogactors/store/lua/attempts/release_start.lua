-- Removes the start of an attempt. A missing start may still be in transit on another connection, so a marker is left
-- for it. A full store may reject the marker, but then it also rejects the start.
--
-- A revoked claim is replaced by `previous`, the record of the attempt before it, which keeps the generation reserved.
-- Otherwise, a redelivery of a submission that has run in a later generation would claim this one and run again.

--- @keys starts_key, released_key, attempt_key
--- @args start, ttl_ms, is_revocable:boolean, previous

if redis.call('SREM', starts_key, start) == 0 then
  redis.pcall('SET', released_key, '1', 'PX', ttl_ms)
elseif is_revocable and redis.call('SCARD', starts_key) == 0 then
  if previous == '' then
    redis.call('DEL', attempt_key)
  else
    redis.call('SET', attempt_key, previous, 'XX', 'KEEPTTL')
  end
end
return 0
