-- The functions that update a flow when the result of a step, or of the flow itself, is stored.

--- @include flows/_advancing
--- @import fogactors.features.flows.model: END

-- Stores the flow's own result, and fires its finish handlers. They do not need its value, which may be large.
local function finish(flow, result)
  redis.call('HSET', flow, 'result:0', result)
  local handler = tonumber(redis.call('HGET', flow, 'finish'))
  if handler then fire(flow, handler, state_of(result) == 'succeeded' and stub('succeeded') or result) end
  return fill(flow, END, 0)
end

local function on_step_result(flow, id, node, result)
  local number, state, generation = node.number, state_of(result)
  if generation < number_at(flow, 'generation:' .. number) then return end
  local is_running, slot = not has(flow, END), slot_of(node, result)
  if is_running and was_cancelled(result, 'flow_failed') then -- The flow was resumed in the meantime.
    return restart(flow, number, generation + 1)
  end
  local function halt(kept)
    put_result(flow, number, kept)
    redis.call('HSET', flow, 'halted:' .. redis.call('HINCRBY', flow, 'halted', 1), number)
  end
  if not is_running then
    if not is_resumable(flow, id) then -- Only the state is needed.
      redis.call('HDEL', flow, 'task:' .. number)
      return put_result(flow, number, growth_of(flow, number, result) > 0 and stub(state) or result)
    end
    if state == 'cancelled' then return halt(stub(state)) end
    revive(flow, id)
  end
  discard_staged(flow, number)
  local is_halted = slot == END and state ~= 'succeeded'
  local growth = growth_of(flow, number, result, is_halted)
  local reason = growth > 0 and size_error(size_of(flow) + growth, measure().flow_memory)
  if state ~= 'succeeded' and not was_cancelled(result, 'flow_cancelled') then fire(flow, node.handler, result) end
  if reason then
    halt(stub(state))
    if not is_running then return end
    local failure = stub('failed', string.format('{"type":"StoreFull","message":"%s"}', reason))
    fire(flow, node.handler, failure)
    return finish(flow, failure)
  end
  if growth > 0 then grow(flow, growth) end
  if is_halted then
    halt(result)
    return fill(flow, END, number)
  end
  put_result(flow, number, result)
  redis.call('HDEL', flow, 'task:' .. number)
  if slot then return complete(flow, slot, number) end
  release(flow, number)
end

local function on_result(flow, id, number, result)
  if tonumber(number) > (tonumber(redis.pcall('HGET', flow, 'steps')) or -1) then return end
  if has(flow, 'result:' .. number) then return end
  redis.call('ZADD', DUE, 'XX', 'LT', now_ms(), id)
  if number == 0 then return finish(flow, result) end
  local node = node_of(flow, number)
  if is_part(flow, node) then on_step_result(flow, id, node, result) end
end

local function result_must_wait(flow, id, number, result)
  -- The result for a corrupt flow is stored, and the flow fails when it is next advanced.
  local is_intact, growth = pcall(function()
    local bytes = growth_of(flow, number, result)
    if bytes == 0 or not has(flow, 'task:' .. number) or has(flow, END) then return false end
    return slot_of(node_of(flow, number), result) ~= END and bytes -- Finishing a flow frees its memory.
  end)
  return is_intact and growth and must_wait(flow, id, growth)
end
