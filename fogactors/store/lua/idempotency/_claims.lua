-- The common part of the scripts for idempotency keys. See `fogactors.store.idempotency`.
--
-- Each list has one item for each key. `shards` and `digests` specify the location of its compact record.

--- @include budget/_core
--- @import fogactors.store.budget: KEY_BYTES
--- @import fogactors.store.idempotency: FIELD_BYTES
--- @keys claim_keys:list
--- @args task_ids:list, ttls_ms:list, shards:list, digests:list

-- Returns a key's claim, its holder, and whether its record is compact. A claim is `p:` (pending) or `c:` (confirmed)
-- and the task ID. Anything else was written by another program, and is replaced.
local function read_claim(i)
  local claim = redis.pcall('GET', claim_keys[i])
  local holder = type(claim) == 'string' and string.match(claim, '^[pc]:(.+)$')
  if holder then return claim, holder, false end
  local record = shards[i] ~= '' and checked('HGET', shards[i], digests[i])
  local expires_s
  expires_s, claim, holder = string.match(record or '', '^(%d+) ([pc]:(.+))$')
  if holder and expires_s * 1000 > now_ms() then return claim, holder, true end
end

-- Stores a key's claim, and returns the size of its record.
local function write_claim(i, claim, is_compact)
  if not is_compact then
    redis.call('SET', claim_keys[i], claim, 'PX', ttls_ms[i])
    return #claim_keys[i] + #claim + KEY_BYTES
  end
  local ttl = tonumber(ttls_ms[i])
  local record = math.ceil((now_ms() + ttl) / 1000) .. ' ' .. claim
  redis.call('HSET', shards[i], digests[i], record)
  if redis.call('PTTL', shards[i]) < ttl then redis.call('PEXPIRE', shards[i], 2 * ttl) end
  return #digests[i] + #record + FIELD_BYTES
end
