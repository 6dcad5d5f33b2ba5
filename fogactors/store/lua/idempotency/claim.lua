-- Claims the keys that have no holder. Returns the stored claim of each key.

--- @include idempotency/_claims
--- @import fogactors.store.idempotency: COMPACT_SHARE, COMPACT_TTL_S

local function should_compact(i)
  local has_many = budget.idempotency_keys >= COMPACT_SHARE * share_of('idempotency_keys')
  return has_many and shards[i] ~= '' and tonumber(ttls_ms[i]) >= COMPACT_TTL_S * 1000
end

local claims, has_memory = {}, false
for i, id in ipairs(task_ids) do
  claims[i] = read_claim(i)
  if not claims[i] then
    local rejected = not has_memory and rejection('idempotency_keys')
    if rejected then return rejected end
    has_memory, claims[i] = true, 'p:' .. id
    charge('idempotency_keys', write_claim(i, claims[i], should_compact(i)), ttls_ms[i])
  end
end
return claims
