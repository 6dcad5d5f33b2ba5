-- The hooks that flows add to every script that stores results.

--- @include budget/_core
--- @import fogactors.features.flows.model: END

function hooks.is_open_flow(id) return string.find(id, '%.flow$') and redis.call('ZSCORE', 'fog:flow:due', id) end

-- Returns true if an open flow has been resumed since this generation of it finished.
function hooks.is_resumed_since(id, generation)
  return (tonumber(redis.pcall('HGET', 'fog:flow:' .. id, 'generation:0')) or 0) > tonumber(generation)
end

-- If this key holds the result of a step or a flow, finishes that step or flow. A second call has no effect.
function hooks.flow_on_recorded(key, result)
  if not string.find(key, '.flow', 1, true) then return end
  --- @include flows/_on_step_result
  local id, number = string.match(key, '^fog:result:(.+%.flow)%.([1-9]%d*)$')
  if not id then id, number = string.match(key, '^fog:result:(.+%.flow)$'), 0 end
  if not id then return end
  local flow = 'fog:flow:' .. id
  if tonumber(number) > (tonumber(redis.pcall('HGET', flow, 'steps')) or -1) then return end
  if has(flow, 'result:' .. number) then return end
  redis.call('ZADD', DUE, 'XX', 'LT', now_ms(), id)
  if number == 0 then
    redis.call('HSET', flow, 'result:0', result)
    return fill(flow, END, 0)
  end
  local node = node_of(flow, number)
  if is_part(flow, node) then on_step_result(flow, id, node, result) end
end

-- Returns true if this is the result of a step, and must wait because flows have used up their share of the memory.
function hooks.flow_must_wait(task_id, result)
  local id, number = string.match(task_id, '^(.+%.flow)%.([1-9]%d*)$')
  if not id then return false end
  --- @include flows/_memory
  local flow = 'fog:flow:' .. id
  -- The result for a corrupt flow is stored, and the flow fails when it is next advanced.
  local is_intact, growth = pcall(function()
    local bytes = has(flow, 'task:' .. number) and not has(flow, END) and growth_of(flow, number, result) or 0
    return bytes > 0 and slot_of(node_of(flow, number), result) ~= END and bytes -- Finishing a flow frees its memory.
  end)
  return is_intact and growth and must_wait(flow, id, growth)
end
