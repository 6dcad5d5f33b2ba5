-- Reserves numbers and memory for the nodes of a returned flow. Returns a `Replacement`, a `Reservation`, or an array
-- with the reason why the flow would be too large.

--- @include flows/_flow
--- @include flows/_replacing
--- @import fogactors.features.flows.model: STEP_BYTES
--- @import fogactors.features.flows.store: RESTORE_GAP
--- @args new_steps:number, new_gathers:number, node_bytes:number

if staged_for(flow, step) ~= token then
  discard_staged(flow, step)
  local bytes = node_bytes + STEP_BYTES * (new_steps + new_gathers)
  local reason = size_error(size_of(flow) + bytes, budget.flow_memory)
  if reason then return {reason} end
  if must_wait(flow, id, bytes) then return 'wait' end
  grow(flow, bytes)
  local steps, gate = number_at(flow, 'steps'), number_at(flow, 'gathers') - 1
  if redis.call('HDEL', flow, 'gap') == 1 then
    redis.call('HSET', flow, 'gap:' .. steps + 1, steps + 1 + RESTORE_GAP)
    redis.call('HINCRBY', flow, 'unused', RESTORE_GAP)
    steps = steps + RESTORE_GAP
  end
  while has(flow, 'node:' .. gate) do gate = gate - 1 end
  local staged = table.concat({token, steps + 1, steps + new_steps, gate, gate - new_gathers, bytes}, ' ')
  redis.call('HSET', flow, 'staged:' .. step, staged, 'steps', steps + new_steps, 'gathers', gate - new_gathers)
end
local _, first, _, gate = staged_for(flow, step)
return {redis.call('HGET', flow, 'node:' .. step), first - 1, tonumber(gate)}
