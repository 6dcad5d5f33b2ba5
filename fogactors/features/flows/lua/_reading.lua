-- Functions that read a flow. In all flow scripts, `flow` is the key of a flow's hash, and `id` is the flow's ID.

--- @import fogactors.features.flows.model: END

local DUE = 'fog:flow:due'

local function has(flow, field) return redis.call('HEXISTS', flow, field) == 1 end

local function number_at(flow, field) return tonumber(redis.call('HGET', flow, field)) or 0 end

local function node_of(flow, number)
  local node = redis.call('HGET', flow, 'node:' .. number)
  return node and cjson.decode(node)
end

local function gather_of(slot) return string.match(slot, '^[^:]+') end

-- Returns the state of a result, its generation, and whether the task raised Skip. These fields precede the value,
-- which may be large, or nested too deeply for cjson.
local function state_of(result)
  local state, at = string.match(result, '"state":"([%a_]+)"()')
  local generation, after = string.match(result, '^,"generation":(%d+)()', at)
  return state, tonumber(generation) or 0, string.match(result, '^,"skipped":true', after or at) ~= nil
end

local function was_cancelled(result, code)
  return state_of(result) == 'cancelled' and string.find(result, '"code":"' .. code .. '"', 1, true) ~= nil
end

local function is_replaced(flow, number)
  return state_of(redis.call('HGET', flow, 'result:' .. number) or '') == 'replaced'
end

-- Returns false for a node that is only staged, or was discarded.
local function is_part(flow, node) return node and (not node.parent or is_replaced(flow, node.parent)) end

-- Returns the slot that a step fills with this result, if any.
local function slot_of(node, result)
  local state, _, is_skipped = state_of(result)
  if state == 'succeeded' then return is_skipped and node.skip_slot or node.slot end
  return was_cancelled(result, 'flow_cancelled') and END or node.error_slot or END
end

local function has_failed(flow)
  local last = tonumber(redis.call('HGET', flow, END))
  if not last or last < 0 then return false end
  local own = redis.call('HGET', flow, 'result:0')
  if own then return state_of(own) == 'failed' end
  if last == 0 then return true end
  local result = redis.call('HGET', flow, 'result:' .. last) or ''
  return state_of(result) ~= 'succeeded' and not was_cancelled(result, 'flow_cancelled')
end

local function is_resumable(flow, id)
  local is_abandoned = has(flow, 'lease') and number_at(flow, END) == 0
  if is_abandoned or not has_failed(flow) then return false end
  return has(flow, 'kept') or redis.call('ZSCORE', DUE, id) ~= false
end
