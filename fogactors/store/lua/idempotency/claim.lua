-- Claims the keys that have no holder. Returns the stored claim of each key.

--- @include idempotency/_claims

local claims, has_memory = {}, false
for i, key in ipairs(claim_keys) do
  local id, ttl = task_ids[i], ttls_ms[i]
  if not holder_of(key) then
    local rejected = not has_memory and rejection('idempotency_keys')
    if rejected then return rejected end
    has_memory = true
    redis.call('SET', key, 'p:' .. id, 'PX', ttl)
    count(key, id, ttl)
  end
  claims[i] = redis.call('GET', key)
end
return claims
