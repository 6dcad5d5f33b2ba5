-- The flow hook of the script that stores a result, if its caller accepts backpressure.

--- @include budget/_core
--- @import fogactors.store.flows.model: END

-- Returns true if this is the result of a step, and must wait because flows have used up their share of the memory.
local function flow_must_wait(task_id, result)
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
