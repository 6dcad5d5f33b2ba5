-- Confirms claims. An expired claim is stored again, because the task is in the broker.

--- @include idempotency/_claims

for i, key in ipairs(claim_keys) do
  local id, ttl, holder = task_ids[i], ttls_ms[i], holder_of(key)
  if not holder or holder == id then
    ignore_memory_limit()
    redis.call('SET', key, 'c:' .. id, 'PX', ttl)
    if not holder then count(key, id, ttl) end
  end
end
