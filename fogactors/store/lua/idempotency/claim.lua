-- Claims the keys that have no holder. Returns the stored claim of each key, or `x:` and its holder if the
-- holder's request has another fingerprint.

--- @include idempotency/_claims
--- @import fogactors.store.idempotency: COMPACT_SHARE, COMPACT_TTL_S
--- @args fingerprints:list

local function should_compact(i)
  local has_many = budget.idempotency_keys >= COMPACT_SHARE * share_of('idempotency_keys')
  return has_many and shards[i] ~= '' and tonumber(ttls_ms[i]) >= COMPACT_TTL_S * 1000
end

-- Returns the fingerprint of a claim's request. Versions 0.3 and 0.4 stored none.
local function read_fingerprint(i, is_compact)
  if is_compact then return read_compact(shards[i], digests[i] .. 'r') end
  local stored = redis.pcall('GET', request_key(i))
  return type(stored) == 'string' and stored
end

local claims, has_memory = {}, false
for i, id in ipairs(task_ids) do
  local claim, holder, is_compact = read_claim(i)
  if claim then
    local known = fingerprints[i] and read_fingerprint(i, is_compact)
    if known == 'rejected' then
      known = fingerprints[i]
      write_fingerprint(i, known, is_compact)
    end
    claims[i] = known and known ~= fingerprints[i] and 'x:' .. holder or claim
  else
    local rejected = not has_memory and rejection('idempotency_keys')
    if rejected then return rejected end
    has_memory, claims[i] = true, 'p:' .. id
    is_compact = should_compact(i)
    local bytes = write_claim(i, claims[i], is_compact)
    if fingerprints[i] then bytes = bytes + write_fingerprint(i, fingerprints[i], is_compact) end
    charge('idempotency_keys', bytes, ttls_ms[i])
  end
end
return claims
