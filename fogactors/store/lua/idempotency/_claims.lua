-- The common part of the scripts for idempotency keys. See `fogactors.store.idempotency`.
--
-- Each list has one item for each key. `shards` and `digests` specify the location of its compact record.

--- @include budget/_core
--- @import fogactors.store.budget: KEY_BYTES
--- @import fogactors.store.idempotency: CLAIM_PREFIX, FIELD_BYTES, REQUEST_PREFIX
--- @keys claim_keys:list
--- @args task_ids:list, ttls_ms:list, shards:list, digests:list

-- Returns the value of a compact record, unless it has expired.
local function read_compact(shard, field)
  local expires_s, value = string.match(checked('HGET', shard, field) or '', '^(%d+) (.+)$')
  return value and expires_s * 1000 > now_ms() and value
end

-- Returns a key's claim, its holder, and whether its record is compact. A claim is `p:` (pending) or `c:` (confirmed)
-- and the task ID. Anything else was written by another program, and is replaced.
local function read_claim(i)
  local claim = redis.pcall('GET', claim_keys[i])
  local holder = type(claim) == 'string' and string.match(claim, '^[pc]:(.+)$')
  if holder then return claim, holder, false end
  claim = shards[i] ~= '' and read_compact(shards[i], digests[i])
  holder = claim and string.match(claim, '^[pc]:(.+)$')
  if holder then return claim, holder, true end
end

-- Stores a value with the lifetime of a key, as the string `name` or in a compact `field`. Returns its size.
local function write_record(i, name, field, value, is_compact)
  if not is_compact then
    redis.call('SET', name, value, 'PX', ttls_ms[i])
    return #name + #value + KEY_BYTES
  end
  local ttl = tonumber(ttls_ms[i])
  local record = math.ceil((now_ms() + ttl) / 1000) .. ' ' .. value
  redis.call('HSET', shards[i], field, record)
  if redis.call('PTTL', shards[i]) < ttl then redis.call('PEXPIRE', shards[i], 2 * ttl) end
  return #field + #record + FIELD_BYTES
end

local function write_claim(i, claim, is_compact)
  return write_record(i, claim_keys[i], digests[i], claim, is_compact)
end

local function request_key(i) return REQUEST_PREFIX .. string.sub(claim_keys[i], #CLAIM_PREFIX + 1) end

local function write_fingerprint(i, fingerprint, is_compact)
  return write_record(i, request_key(i), digests[i] .. 'r', fingerprint, is_compact)
end
