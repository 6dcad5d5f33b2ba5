-- Functions that read and release the keys of unique tasks.

--- @include budget/_core
--- @import fogactors.store.budget: KEY_BYTES
--- @import fogactors.store.idempotency: CLAIM_PREFIX
--- @import fogactors.features.limits.unique_store: LOCK, PREFIX

local function unique_keys(key, id) return CLAIM_PREFIX .. key, LOCK .. key, PREFIX .. 'task:' .. id end

-- Returns the ID of the task that holds a claim.
local function holder_of(name)
  local claim = redis.pcall('GET', name)
  if type(claim) == 'string' then return string.match(claim, '^[pc]:(.+)$') end
end

-- Deletes a key or, if a value is given, replaces it.
local function rewrite(name, value, ttl)
  local old = redis.pcall('GET', name)
  local rest = type(old) == 'string' and redis.call('PTTL', name) or 0
  if value then redis.call('SET', name, value, 'PX', ttl) else redis.call('DEL', name) end
  local old_bytes = rest > 0 and #name + #old + KEY_BYTES or 0
  recharge('idempotency_keys', old_bytes, rest, value and #name + #value + KEY_BYTES or 0, ttl)
end

-- Returns the generation and the state of an encoded result, or nothing if it cannot be read.
local function outcome_of(body)
  if type(body) ~= 'string' then return end
  local readable, result = pcall(cjson.decode, body)
  if readable and type(result) == 'table' then return tonumber(result['generation']) or 0, result['state'] end
end

-- Returns the generation, deadline and key of a task that holds a lock. The deadline is a Unix time, or 0 for none.
local function entry_of(id)
  local entry = redis.pcall('GET', PREFIX .. 'task:' .. id)
  if type(entry) == 'string' then return string.match(entry, '^(%d+) ([%d.]+) (.+)$') end
end

-- Releases a task's lock and, unless it has succeeded, its time window. Claims of other tasks are not changed.
local function unique_on_recorded(id, body)
  local locked, _, key = entry_of(id)
  if not key then return end
  local generation, state = outcome_of(body)
  if not generation or generation < tonumber(locked) then return end -- A replay holds the lock.
  ignore_memory_limit()
  local window, lock, task = unique_keys(key, id)
  if state ~= 'succeeded' and holder_of(window) == id then rewrite(window) end
  if holder_of(lock) == id then rewrite(lock) end
  rewrite(task)
end
