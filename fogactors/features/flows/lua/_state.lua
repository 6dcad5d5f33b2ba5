-- Functions that return the state and the results of a flow.

--- @include flows/_reading
--- @import fogactors.features.flows.model: END, PAGE, PAGE_BYTES

-- Returns the data for a `FlowState`.
local function read_state(flow, id)
  local state = redis.call('HMGET', flow, 'head', 'steps', 'unused', 'ended', END, 'generation:0')
  state[7], state[8] = has_failed(flow) and 1 or 0, redis.call('ZSCORE', DUE, id) and 0 or 1
  return state
end

-- Returns the fields of `ResultPage`, or false.
local function read_results(flow, node, start)
  local number = tonumber(node) > 0 and redis.call('HGET', flow, node .. ':0') or node
  if tonumber(number) >= 0 then
    local result = redis.call('HGET', flow, 'result:' .. number)
    return result and state_of(result) ~= 'replaced' and {{result}, 1, 0, 0}
  end
  if not has(flow, 'ok:' .. number) then return false end
  local gather, items, size = node_of(flow, number), {}, 0
  while start + #items < (gather.members or 0) and #items < PAGE and size < PAGE_BYTES do
    local member = redis.call('HGET', flow, number .. ':' .. (start + #items))
    local result = redis.call('HGET', flow, 'result:' .. member)
    items[#items + 1], size = result or tonumber(member), size + #(result or '')
  end
  return {items, gather.members or 0, gather.returns_errors and 1 or 0, 1}
end
