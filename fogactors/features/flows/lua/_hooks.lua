-- The hooks that flows add to every script that stores results.

--- @include budget/_core
--- @import fogactors.features.flows.model: PAGE_BYTES

function hooks.is_open_flow(id) return string.find(id, '%.flow$') and redis.call('ZSCORE', 'fog:flow:due', id) end

-- Returns true if an open flow has been resumed since this generation of it finished.
function hooks.is_resumed_since(id, generation)
  return (tonumber(redis.pcall('HGET', 'fog:flow:' .. id, 'generation:0')) or 0) > tonumber(generation)
end

-- Most results do not belong to a flow, so the functions for flows are defined on first use.
local flows
local function load_flows()
  --- @include flows/_on_step_result
  --- @include flows/_taking
  flows = {on_result = on_result, result_must_wait = result_must_wait, take_work = take_work}
  return flows
end

-- If this key holds the result of a step or a flow, finishes that step or flow. A second call has no effect.
function hooks.flow_on_recorded(key, result)
  if not string.find(key, '.flow', 1, true) then return end
  local id, number = string.match(key, '^fog:result:(.+%.flow)%.([1-9]%d*)$')
  if not id then id, number = string.match(key, '^fog:result:(.+%.flow)$'), 0 end
  if id then (flows or load_flows()).on_result('fog:flow:' .. id, id, number, result) end
end

-- Returns true if this is the result of a step, and must wait because flows have used up their share of the memory.
function hooks.flow_must_wait(task_id, result)
  if not string.find(task_id, '.flow.', 1, true) then return false end
  local id, number = string.match(task_id, '^(.+%.flow)%.([1-9]%d*)$')
  return id and (flows or load_flows()).result_must_wait('fog:flow:' .. id, id, number, result)
end

local taken_bytes = 0

-- Takes steps like `flows/take`, unless the reply already contains a page of steps from other flows.
function follow_ups.take_steps(argument)
  if taken_bytes >= PAGE_BYTES then return end
  local window_size, lease_ms, id = string.match(argument, '^(%d+) (%d+) (.*)$')
  local work = (flows or load_flows()).take_work('fog:flow:' .. id, id, tonumber(window_size), tonumber(lease_ms))
  for _, step in ipairs(work[1]) do taken_bytes = taken_bytes + #step[2] end
  return work
end
