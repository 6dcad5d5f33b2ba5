-- Stores a batch of a flow's nodes. Returns 0 if the flow has finished or no longer exists. Otherwise, returns the
-- reply of `take_work` if `window_size` is set, and 1 if it is not.

--- @include flows/_flow
--- @include flows/_adding
--- @include flows/_taking
--- @import fogactors.features.flows.model: END, STEP_BYTES
--- @args head, lease_ms:number, encoded_nodes, has_first_step:boolean, window_size:number, step_lease_ms:number

local nodes, now = cjson.decode(encoded_nodes), now_ms()
if has(flow, END) and not is_resumable(flow, id) then return 0 end
local is_new, first = redis.call('EXISTS', flow) == 0, cjson.decode(nodes[1][1]).number
if is_new and not has_first_step then return 0 end
local rejected = is_new and rejection('flows') or measure().is_full and out_of_memory()
if rejected then return rejected end
revive(flow, id)
if not has(flow, 'node:' .. first) then
  local bytes = #head + #encoded_nodes + STEP_BYTES * #nodes
  local size = size_of(flow) -- A submitter cannot wait, so it may use only memory that other flows do not use.
  local reason = size_error(size + bytes, budget.flow_memory - (budget.flows - size))
  if reason then return out_of_memory(reason) end
  grow(flow, bytes)
end
redis.call('HSET', flow, 'head', head, 'lease', now + lease_ms)
redis.call('ZADD', DUE, 'LT', now, id)
local last = add_nodes(nodes)
if last then redis.call('HSET', flow, 'steps', last) end
return window_size and take_work(flow, id, window_size, step_lease_ms) or 1
