-- Stores a batch of a returned flow's nodes. The last batch replaces the step. Returns a `Replacement`.

--- @include flows/_flow
--- @include flows/_adding
--- @include flows/_replacing
--- @args encoded_nodes, is_last:boolean

local reserved_token, _, _, gate = staged_for(flow, step)
if reserved_token ~= token then return 'wait' end
add_nodes(cjson.decode(encoded_nodes))
if not is_last then return 'staged' end
put_result(flow, step, stub('replaced'))
redis.call('HDEL', flow, 'staged:' .. step, 'task:' .. step)
redis.call('ZADD', DUE, 'LT', now_ms(), id)
release(flow, gate)
return 'replaced'
