-- Functions that count and limit the memory of flows.

--- @include budget/_core
--- @include flows/_reading
--- @import fogactors.store.budget: FLOW_SHARE
--- @import fogactors.features.flows.model: FIRST_RESULT_SHARE, LATER_RESULT_SHARE, STEP_BYTES

local function size_of(flow) return number_at(flow, 'bytes') end

local function grow(flow, bytes)
  local size = size_of(flow) + bytes
  set_size('flows', flow, size) -- This comes first, so that a retry after an error does not count the bytes twice.
  redis.call('HSET', flow, 'bytes', size)
  if budget then budget.flows, budget.spare = budget.flows + bytes, budget.spare - bytes end
end

-- A step's result replaces its message, unless the step is halted. STEP_BYTES already covers a slightly larger result.
local function growth_of(flow, number, result, is_halted)
  local growth = #result - (is_halted and 0 or #(redis.call('HGET', flow, 'task:' .. number) or ''))
  return growth > STEP_BYTES / 2 and growth or 0
end

-- Returns the reason why a flow cannot have this size, if any. A flow may use half of `memory`.
local function size_error(size, memory)
  if size <= memory / 2 then return end
  local text = "the flow needs at least %s, but may use only %s of the store's %s; "
    .. 'pass references to large values, split the flow, '
    .. 'or raise the limit (maxmemory on Redis, [store] memory_mb on `fogactors up`)'
  return string.format(text, mib(size), mib(math.max(0, memory / 2)), mib(budget.limit))
end

-- Returns true if a flow must wait before it grows, because flows have used up their share of the memory.
local function must_wait(flow, id, growth)
  local LEAD = 'fog:budget:lead'
  local share = redis.call('HEXISTS', flow, 'ended') == 1 and LATER_RESULT_SHARE or FIRST_RESULT_SHARE
  local size, limit = size_of(flow), share * measure().flow_memory
  if budget.flows + growth <= limit or size_error(size + growth, budget.flow_memory) then return false end
  local lead = redis.pcall('GET', LEAD)
  if type(lead) ~= 'string' or not redis.call('ZSCORE', DUE, lead) then lead = nil end
  local lead_size = lead and tonumber(redis.call('ZSCORE', LEDGER, 'flows fog:flow:' .. lead)) or 0
  local is_small = size + growth <= budget.flows / (tonumber(redis.pcall('ZCARD', DUE)) or math.huge)
  if is_small and budget.flows - lead_size + growth <= FLOW_SHARE * budget.flow_memory then return false end
  -- This flow replaces the lead if the other flows are within the limit, so a small, stalled lead cannot block it.
  if lead and lead ~= id and budget.flows - size > limit then
    redis.call('HSET', USAGE, 'flow_waited_at', now_ms())
    return true
  end
  redis.call('SET', LEAD, id, 'PX', 365 * 86400000)
  return false
end

-- Returns the keys that a flow needs to continue.
local function keys_of_flow(flow)
  return {flow, flow .. ':open', flow .. ':pending', flow .. ':ready', flow .. ':taken'}
end

-- Stops counting a failed flow as live data.
local function unprotect(flow)
  local bytes = tonumber(redis.call('HGET', flow, 'protected'))
  if not bytes then return end
  redis.call('HDEL', flow, 'protected')
  charge('steps', 0 - bytes, redis.call('PTTL', flow))
end

-- Reverses `close` for a flow that can be resumed. It must be called before such a flow grows or gets new keys.
local function revive(flow, id)
  if not has(flow, 'kept') then return end
  unprotect(flow)
  for _, key in ipairs(keys_of_flow(flow)) do redis.call('PERSIST', key) end
  set_size('flows', flow, size_of(flow))
  redis.call('ZADD', DUE, now_ms(), id)
  redis.call('HDEL', flow, 'kept')
end
