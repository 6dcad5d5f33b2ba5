-- Confirms claims. An expired claim is stored again, because the task is in the broker.

--- @include idempotency/_claims

ignore_memory_limit()
for i, id in ipairs(task_ids) do
  local _, holder, is_compact = read_claim(i)
  if not holder or holder == id then
    local bytes = write_claim(i, 'c:' .. id, is_compact)
    if not holder then charge('idempotency_keys', bytes, ttls_ms[i]) end
  end
end
