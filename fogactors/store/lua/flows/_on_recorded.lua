-- The flow hooks of every script that stores results.

--- @include budget/_core
--- @import fogactors.store.flows.model: END

local function is_open_flow(id) return string.find(id, '%.flow$') and redis.call('ZSCORE', 'fog:flow:due', id) end

-- Returns true if an open flow has been resumed since this generation of it finished.
local function is_resumed_since(id, generation)
  return (tonumber(redis.pcall('HGET', 'fog:flow:' .. id, 'generation:0')) or 0) > tonumber(generation)
end

-- If this key holds the result of a step or a flow, finishes that step or flow. A second call has no effect.
local function flow_on_recorded(key, result)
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
