"""The state transitions of a flow, as Lua code that several scripts share. All of it requires `BUDGET`.

In this code, `flow` is the key of a flow's hash, and `id` is the flow's ID.
"""

from __future__ import annotations

from typing import Final

from fogactors.store.budget import BUDGET, FLOW_SHARE
from fogactors.store.flows.model import END, PAGE, PAGE_BYTES
from fogactors.store.holds import RETAIN
from fogactors.store.transport import LuaScript

STEP_BYTES: Final = 300
"""The approximate memory that Redis needs for a step, in addition to the step's JSON."""
FIRST_RESULT_SHARE: Final = 0.7
"""The share of the flow memory above which a flow's first result must wait.

New flows are rejected at a lower share.
"""
LATER_RESULT_SHARE: Final = 23 / 30
"""The share of the flow memory above which a flow's later results must wait.

It exceeds `FIRST_RESULT_SHARE`, so that flows that already have results take precedence.
"""

_STUB: Final = '{"schema":"result/1","task_id":"","name":"","state":"%s","error":%s,"finished":"1970-01-01T00:00:00Z"}'
"""The template of a `TaskResult` that the store writes itself, with only a state and an error."""
_TOO_LARGE: Final = '{"type":"StoreFull","message":"%s"}'

_READING: Final = f"""
local DUE, END, PAGE, PAGE_BYTES = 'fog:flow:due', '{END}', {PAGE}, {PAGE_BYTES}

local function has(flow, field) return redis.call('HEXISTS', flow, field) == 1 end

local function number_at(flow, field) return tonumber(redis.call('HGET', flow, field)) or 0 end

local function node_of(flow, number)
  local node = redis.call('HGET', flow, 'node:' .. number)
  return node and cjson.decode(node)
end

local function gather_of(slot) return string.match(slot, '^[^:]+') end

-- Returns the state of a result, its generation, and whether the task raised Skip. These fields precede the value,
-- which may be large, or nested too deeply for cjson.
local function state_of(result)
  local state, at = string.match(result, '"state":"([%a_]+)"()')
  local generation, after = string.match(result, '^,"generation":(%d+)()', at)
  return state, tonumber(generation) or 0, string.match(result, '^,"skipped":true', after or at) ~= nil
end

local function was_cancelled(result, code)
  return state_of(result) == 'cancelled' and string.find(result, '"code":"' .. code .. '"', 1, true) ~= nil
end

local function is_replaced(flow, number)
  return state_of(redis.call('HGET', flow, 'result:' .. number) or '') == 'replaced'
end

-- Returns false for a node that is only staged, or was discarded.
local function is_part(flow, node) return node and (not node.parent or is_replaced(flow, node.parent)) end

-- Returns the slot that a step fills with this result, if any.
local function slot_of(node, result)
  local state, _, is_skipped = state_of(result)
  if state == 'succeeded' then return is_skipped and node.skip_slot or node.slot end
  return was_cancelled(result, 'flow_cancelled') and END or node.error_slot or END
end

local function has_failed(flow)
  local last = tonumber(redis.call('HGET', flow, END))
  if not last or last < 0 then return false end
  local own = redis.call('HGET', flow, 'result:0')
  if own then return state_of(own) == 'failed' end
  if last == 0 then return true end
  local result = redis.call('HGET', flow, 'result:' .. last) or ''
  return state_of(result) ~= 'succeeded' and not was_cancelled(result, 'flow_cancelled')
end

local function is_resumable(flow, id)
  local is_abandoned = has(flow, 'lease') and number_at(flow, END) == 0
  if is_abandoned or not has_failed(flow) then return false end
  return has(flow, 'kept') or redis.call('ZSCORE', DUE, id) ~= false
end
"""

_MEMORY: Final = f"""
local function size_of(flow) return number_at(flow, 'bytes') end

local function grow(flow, bytes)
  local size = size_of(flow) + bytes
  set_size('flows', flow, size) -- This comes first, so that a retry after an error does not count the bytes twice.
  redis.call('HSET', flow, 'bytes', size)
  if budget then budget.flows, budget.spare = budget.flows + bytes, budget.spare - bytes end
end

-- A step's result replaces its message, unless the step is halted. STEP_BYTES already covers a slightly larger result.
local function growth_of(flow, number, result, is_halted)
  local growth = #result - (is_halted and 0 or #(redis.call('HGET', flow, 'task:' .. number) or ''))
  return growth > {STEP_BYTES // 2} and growth or 0
end

-- Returns the reason why a flow cannot have this size, if any. A flow may use half of `memory`.
local function size_error(size, memory)
  if size <= memory / 2 then return end
  local text = "the flow needs at least %s, but may use only %s of the store's %s; "
    .. 'pass references to large values, split the flow, '
    .. 'or raise the limit (maxmemory on Redis, [store] memory_mb on `fogactors up`)'
  return string.format(text, mib(size), mib(math.max(0, memory / 2)), mib(budget.limit))
end

-- Returns true if a flow must wait before it grows, because flows have used up their share of the memory.
local function must_wait(flow, id, growth)
  local LEAD = 'fog:budget:lead'
  local share = redis.call('HEXISTS', flow, 'ended') == 1 and {LATER_RESULT_SHARE} or {FIRST_RESULT_SHARE}
  local size, limit = size_of(flow), share * measure().flow_memory
  if budget.flows + growth <= limit or size_error(size + growth, budget.flow_memory) then return false end
  local lead = redis.pcall('GET', LEAD)
  if type(lead) ~= 'string' or not redis.call('ZSCORE', DUE, lead) then lead = nil end
  local lead_size = lead and tonumber(redis.call('ZSCORE', LEDGER, 'flows fog:flow:' .. lead)) or 0
  local is_small = size + growth <= budget.flows / (tonumber(redis.pcall('ZCARD', DUE)) or math.huge)
  if is_small and budget.flows - lead_size + growth <= {FLOW_SHARE} * budget.flow_memory then return false end
  -- This flow replaces the lead if the other flows are within the limit, so a small, stalled lead cannot block it.
  if lead and lead ~= id and budget.flows - size > limit then
    redis.call('HSET', USAGE, 'flow_waited_at', now_ms())
    return true
  end
  redis.call('SET', LEAD, id, 'PX', {365 * 86_400_000})
  return false
end

-- Returns the keys that a flow needs to continue.
local function keys_of_flow(flow)
  return {{flow, flow .. ':open', flow .. ':pending', flow .. ':ready', flow .. ':taken'}}
end

-- Reverses `close` for a flow that can be resumed. It must be called before such a flow grows or gets new keys.
local function revive(flow, id)
  if not has(flow, 'kept') then return end
  for _, key in ipairs(keys_of_flow(flow)) do redis.call('PERSIST', key) end
  set_size('flows', flow, size_of(flow))
  redis.call('ZADD', DUE, now_ms(), id)
  redis.call('HDEL', flow, 'kept')
end
"""

_ADVANCING: Final = f"""
local function stub(state, error) return string.format('{_STUB}', state or '', error or 'null') end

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
  for _, range in ipairs({{{{first, last}}, {{lowest, gate}}}}) do
    for each = tonumber(range[1]), tonumber(range[2]) do redis.call('HDEL', flow, 'node:' .. each, 'task:' .. each) end
    redis.call('ZREMRANGEBYSCORE', flow .. ':open', range[1], range[2])
    redis.call('ZREMRANGEBYSCORE', flow .. ':pending', range[1], range[2])
  end
  redis.call('ZREM', flow .. ':open', number .. ':0')
  redis.call('HDEL', flow, 'staged:' .. number)
  redis.call('HINCRBY', flow, 'unused', last - first + 1)
  grow(flow, 0 - bytes)
end
"""

_RULES: Final = _READING + _MEMORY + _ADVANCING

_ON_STEP_RESULT: Final = f"""
local function on_step_result(flow, id, node, result)
  local number, state, generation = node.number, state_of(result)
  if generation < number_at(flow, 'generation:' .. number) then return end
  local is_running, slot = not has(flow, END), slot_of(node, result)
  if is_running and was_cancelled(result, 'flow_failed') then -- The flow was resumed in the meantime.
    return restart(flow, number, generation + 1)
  end
  local function halt(kept)
    put_result(flow, number, kept)
    redis.call('HSET', flow, 'halted:' .. redis.call('HINCRBY', flow, 'halted', 1), number)
  end
  if not is_running then
    if not is_resumable(flow, id) then -- Only the state is needed.
      redis.call('HDEL', flow, 'task:' .. number)
      return put_result(flow, number, growth_of(flow, number, result) > 0 and stub(state) or result)
    end
    if state == 'cancelled' then return halt(stub(state)) end
    revive(flow, id)
  end
  discard_staged(flow, number)
  local is_halted = slot == END and state ~= 'succeeded'
  local growth = growth_of(flow, number, result, is_halted)
  local reason = growth > 0 and size_error(size_of(flow) + growth, measure().flow_memory)
  if state ~= 'succeeded' and not was_cancelled(result, 'flow_cancelled') then fire(flow, node.handler, result) end
  if reason then
    halt(stub(state))
    if not is_running then return end
    local failure = stub('failed', string.format('{_TOO_LARGE}', reason))
    redis.call('HSET', flow, 'result:0', failure)
    fire(flow, node.handler, failure)
    return fill(flow, END, 0)
  end
  if growth > 0 then grow(flow, growth) end
  if is_halted then
    halt(result)
    return fill(flow, END, number)
  end
  put_result(flow, number, result)
  redis.call('HDEL', flow, 'task:' .. number)
  if slot then return complete(flow, slot, number) end
  release(flow, number)
end
"""

ON_RECORDED: Final = f"""
local function is_open_flow(id) return string.find(id, '%.flow$') and redis.call('ZSCORE', 'fog:flow:due', id) end

-- Returns true if an open flow has been resumed since this generation of it finished.
local function is_resumed_since(id, generation)
  return (tonumber(redis.pcall('HGET', 'fog:flow:' .. id, 'generation:0')) or 0) > tonumber(generation)
end

-- If this key holds the result of a step or a flow, finishes that step or flow. A second call has no effect.
local function flow_on_recorded(key, result)
  if not string.find(key, '.flow', 1, true) then return end
  {_RULES}{_ON_STEP_RESULT}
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
"""
"""Lua code that is prepended to every script that stores results."""

FLOW_BACKPRESSURE: Final = f"""
-- Returns true if this is the result of a step, and must wait because flows have used up their share of the memory.
local function flow_must_wait(task_id, result)
  local id, number = string.match(task_id, '^(.+%.flow)%.([1-9]%d*)$')
  if not id then return false end
  {_READING}{_MEMORY}
  local flow = 'fog:flow:' .. id
  -- The result for a corrupt flow is stored, and the flow fails when it is next advanced.
  local is_intact, growth = pcall(function()
    local bytes = has(flow, 'task:' .. number) and not has(flow, END) and growth_of(flow, number, result) or 0
    return bytes > 0 and slot_of(node_of(flow, number), result) ~= END and bytes -- Finishing a flow frees its memory.
  end)
  return is_intact and growth and must_wait(flow, id, growth)
end
"""
"""Lua code for the script that stores a result, used if the caller accepts backpressure."""

_PRELUDE: Final = f"""{BUDGET}{RETAIN}{_RULES}
-- KEYS: the flow's hash. ARGV: the flow's id, and then the script's own arguments.
local flow, id = KEYS[1], ARGV[1]
local ready, taken, handlers = flow .. ':ready', flow .. ':taken', flow .. ':handlers'
"""


def script(body: str) -> LuaScript:
    """Return a script that operates on one flow, and can call the Lua functions in this module."""
    return LuaScript(_PRELUDE + body)
