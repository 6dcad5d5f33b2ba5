-- The state transitions of a flow.

--- @include flows/_memory
--- @import fogactors.features.flows.model: END

-- Returns a `TaskResult` that has only a state and an error.
local function stub(state, error)
  local text = '{"schema":"result/1","task_id":"","name":"","state":"%s","error":%s,"finished":"1970-01-01T00:00:00Z"}'
  return string.format(text, state or '', error or 'null')
end

local function make_ready(flow, number) redis.call('ZADD', flow .. ':ready', number, number) end

local succeed

-- `join`, `fill` and `succeed` use tail calls, because returned flows can be nested to any depth.
local function join(flow, gather)
  local node = redis.call('ZCOUNT', flow .. ':open', gather, gather) == 0 and node_of(flow, gather)
  if node then return succeed(flow, node) end
end

local function fill(flow, slot, number)
  if redis.call('HSETNX', flow, slot, number) == 0 then return end
  redis.call('ZREM', flow .. ':open', slot)
  return join(flow, gather_of(slot))
end

-- Fills a slot for a node that has not failed the flow. If a failure has filled END, `resume` uses this node instead.
local function complete(flow, slot, number)
  if slot == END then redis.call('HSETNX', flow, 'last', number) end
  return fill(flow, slot, number)
end

-- Starts a step, or finishes an empty gather.
local function start(flow, number)
  if tonumber(number) > 0 then return make_ready(flow, number) end
  return join(flow, number)
end

-- Starts the nodes that wait for this number.
local function release(flow, number)
  redis.call('HSET', flow, 'ok:' .. number, 1)
  for _, each in ipairs(redis.call('ZRANGE', flow .. ':pending', number, number, 'BYSCORE')) do start(flow, each) end
  redis.call('ZREMRANGEBYSCORE', flow .. ':pending', number, number)
end

function succeed(flow, node)
  if not node.slot then return release(flow, node.number) end -- No node waits for a node that has a slot.
  if node.number < 0 then redis.call('HSET', flow, 'ok:' .. node.number, 1) end
  return complete(flow, node.slot, node.number)
end

-- Starts a node, or makes it wait for the previous node.
local function enqueue(flow, node)
  if not node.after or has(flow, 'ok:' .. node.after) then return start(flow, node.number) end
  redis.call('ZADD', flow .. ':pending', node.after, node.number)
end

local function put_result(flow, number, result)
  redis.call('HSET', flow, 'result:' .. number, result)
  redis.call('HINCRBY', flow, 'ended', 1)
  redis.call('ZREM', flow .. ':taken', number)
end

-- Makes a step run again in a later generation.
local function restart(flow, number, generation)
  if redis.call('HDEL', flow, 'result:' .. number) == 1 then redis.call('HINCRBY', flow, 'ended', -1) end
  redis.call('HSET', flow, 'generation:' .. number, generation)
  redis.call('ZREM', flow .. ':taken', number)
  enqueue(flow, node_of(flow, number))
end

-- Adds a handler and its enclosing handlers to the outbox, unless they have fired since the flow was last resumed.
local function fire(flow, handler, failure)
  local generation = number_at(flow, 'generation:0')
  while handler and tonumber(redis.call('HGET', flow, 'fired:' .. handler)) ~= generation do
    local run = (0 - handler) .. '.' .. generation
    grow(flow, #failure)
    redis.call('HSET', flow, 'failure:' .. run, failure, 'fired:' .. handler, generation)
    redis.call('ZADD', flow .. ':handlers', 0, run)
    handler = node_of(flow, handler).handler
  end
end

-- Describes the nodes that are staged for a step. Returns the token, the first and last step numbers, the gate, the
-- lowest gather number and the size.
local function staged_for(flow, number)
  return string.match(redis.call('HGET', flow, 'staged:' .. number) or '', '^(%S+) (%S+) (%S+) (%S+) (%S+) (%S+)$')
end

local function discard_staged(flow, number)
  local token, first, last, gate, lowest, bytes = staged_for(flow, number)
  if not token then return end
  for _, range in ipairs({{first, last}, {lowest, gate}}) do
    for each = tonumber(range[1]), tonumber(range[2]) do redis.call('HDEL', flow, 'node:' .. each, 'task:' .. each) end
    redis.call('ZREMRANGEBYSCORE', flow .. ':open', range[1], range[2])
    redis.call('ZREMRANGEBYSCORE', flow .. ':pending', range[1], range[2])
  end
  redis.call('ZREM', flow .. ':open', number .. ':0')
  redis.call('HDEL', flow, 'staged:' .. number)
  redis.call('HINCRBY', flow, 'unused', last - first + 1)
  grow(flow, 0 - bytes)
end
