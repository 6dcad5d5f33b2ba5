-- The function that adds nodes to a flow.

--- @include flows/_flow
--- @import fogactors.features.flows.model: END

-- Each of the nodes is a pair of strings: the node without its task, and the task. Returns the highest new step number.
local function add_nodes(nodes)
  local last
  for _, each in ipairs(nodes) do
    local node = cjson.decode(each[1])
    if node.slot == END then redis.call('HDEL', flow, 'lease') end
    if redis.call('HSETNX', flow, 'node:' .. node.number, each[1]) == 1 then
      if node.slot and not has(flow, node.slot) then
        redis.call('ZADD', flow .. ':open', gather_of(node.slot), node.slot)
      end
      if node.number > 0 then last = node.number end
      if node.number > 0 or node.handles then redis.call('HSET', flow, 'task:' .. node.number, each[2]) end
      if node.handles == 'flow' then redis.call('HSET', flow, 'handler', node.number) end
      if node.is_finish then
        redis.call('HSET', flow, 'finish', node.number)
        redis.call('HSETNX', flow, 'steps', 0) -- Such a flow is stored even if it has no steps.
      end
      if not node.handles then enqueue(flow, node) end
    end
  end
  return last
end
