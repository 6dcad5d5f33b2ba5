-- Returns the number, the name, the state and the parent of each step in a page.

--- @include flows/_flow
--- @import fogactors.features.flows.model: END, PAGE
--- @args first:number

local steps, is_running, number, last = {}, not has(flow, END), first, number_at(flow, 'steps')
while number <= last and #steps < PAGE do
  local node = node_of(flow, number)
  if is_part(flow, node) then
    local result, lease = redis.call('HGET', flow, 'result:' .. number), redis.call('ZSCORE', taken, number)
    local is_submitted = lease and (is_running or tonumber(lease) == math.huge)
    local state = result and state_of(result) or is_submitted and 'submitted' or is_running and 'pending' or 'cancelled'
    steps[#steps + 1] = {number, node.name or '', state, node.parent or 0}
  end
  number = not node and tonumber(redis.call('HGET', flow, 'gap:' .. number)) or number + 1
end
return steps
