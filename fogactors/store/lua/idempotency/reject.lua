-- Lets the next request replace the fingerprint of each pending claim.

--- @include idempotency/_claims

ignore_memory_limit()
for i, id in ipairs(task_ids) do
  local claim, _, is_compact = read_claim(i)
  if claim == 'p:' .. id then write_fingerprint(i, 'rejected', is_compact) end
end
