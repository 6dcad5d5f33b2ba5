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

-- Sets the keys in `names` to `values`, or deletes them if `values` is nil. The keys must have the same expiry time.
local function rewrite(names, values, ttl)
  local old_bytes, old_ttl, bytes = 0, nil, 0
  for i, name in ipairs(names) do
    local old = redis.pcall('GET', name)
    if type(old) == 'string' then
      old_bytes, old_ttl = old_bytes + #name + #old + KEY_BYTES, old_ttl or redis.call('PTTL', name)
    end
    if values then
      redis.call('SET', name, values[i], 'PX', ttl)
      bytes = bytes + #name + #values[i] + KEY_BYTES
    elseif old then
      redis.call('DEL', name)
    end
  end
  recharge('idempotency_keys', (old_ttl or 0) > 0 and old_bytes or 0, old_ttl, bytes, ttl)
end

-- Deletes a task's entry, and the lock unless another task holds it.
local function unlock(lock, task, id) rewrite({task, holder_of(lock) == id and lock or nil}) end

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
  if state ~= 'succeeded' and holder_of(window) == id then rewrite({window}) end
  unlock(lock, task, id)
end
