-- The common part of the scripts for idempotency keys. There is one task ID and one time to live for each key.

--- @include budget/_core
--- @import fogactors.store.budget: KEY_BYTES
--- @keys claim_keys:list
--- @args task_ids:list, ttls_ms:list

-- A claim is `p:` (pending) or `c:` (confirmed) and the task id. Anything else was written by another program, and is
-- replaced.
local function holder_of(key)
  if redis.call('TYPE', key).ok ~= 'string' then return nil end
  return string.match(redis.call('GET', key), '^[pc]:(.+)$')
end

local function count(key, id, ttl) charge('idempotency_keys', #key + #id + KEY_BYTES, ttl) end
