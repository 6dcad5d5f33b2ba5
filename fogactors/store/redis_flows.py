"""The flows of the store on Redis. `flows.py` describes the rules.

| key | type | content |
|---|---|---|
| `fog:flow:<id>` | hash | `head`, `steps`, `ended`, `lease`; `node:<n>`, `task:<n>`, `result:<n>`, `ok:<n>`; slots |
| `fog:flow:<id>:open` | sorted set | the open slots, by their gather |
| `fog:flow:<id>:pending` | sorted set | steps, by the node that they wait for |
| `fog:flow:<id>:ready` | sorted set | steps, by their number |
| `fog:flow:<id>:taken` | sorted set | steps, by the end of their lease; infinite once they are confirmed |
| `fog:flow:due` | sorted set | the flows that are not closed, by the time at which `take` may have work |

Times are milliseconds by the server's clock.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from fogactors.messages import TaskResult
from fogactors.store.flows import (
    END,
    PAGE,
    PAGE_BYTES,
    FlowHead,
    FlowState,
    Node,
    ReadyStep,
    ResultPage,
    StepStatus,
    Taken,
)
from fogactors.wire.codec import decode, encode

_RULES: Final = f"""
local DUE, END, PAGE, PAGE_BYTES = 'fog:flow:due', '{END}', {PAGE}, {PAGE_BYTES}

local function now_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

local function node_of(flow, number)
  local node = redis.call('HGET', flow, 'node:' .. number)
  return node and cjson.decode(node)
end

local function gather_of(slot) return string.match(slot, '^[^:]+') end

-- The state precedes the value, which may be large, or nested too deeply for cjson.
local function state_of(result) return string.match(result, '"state":"([%a_]+)"') end

local succeed

local function join(flow, gather)
  local node = redis.call('ZCOUNT', flow .. ':open', gather, gather) == 0 and node_of(flow, gather)
  if node then succeed(flow, node) end
end

local function fill(flow, slot, number)
  if redis.call('HSETNX', flow, slot, number) == 0 then return end
  redis.call('ZREM', flow .. ':open', slot)
  join(flow, gather_of(slot))
end

function succeed(flow, node)
  -- No step waits for a node that has a slot.
  if node.number < 0 or not node.slot then redis.call('HSET', flow, 'ok:' .. node.number, 1) end
  if node.slot then return fill(flow, node.slot, node.number) end
  for _, step in ipairs(redis.call('ZRANGE', flow .. ':pending', node.number, node.number, 'BYSCORE')) do
    redis.call('ZADD', flow .. ':ready', step, step)
  end
  redis.call('ZREMRANGEBYSCORE', flow .. ':pending', node.number, node.number)
end
"""

ON_RECORDED: Final = f"""
-- Ends the step or the flow whose result was just stored under this key, if it is one.
local function flow_on_recorded(key, result)
  if not string.find(key, '.flow', 1, true) then return end
  {_RULES}
  local id, number = string.match(key, '^fog:result:(.+%.flow)%.([1-9]%d*)$')
  if not id then id, number = string.match(key, '^fog:result:(.+%.flow)$'), 0 end
  if not id then return end
  local flow = 'fog:flow:' .. id
  if tonumber(number) > tonumber(redis.call('HGET', flow, 'steps') or -1) then return end
  if redis.call('HSETNX', flow, 'result:' .. number, result) == 0 then return end
  redis.call('ZADD', DUE, 'XX', 'LT', now_ms(), id)
  if number == 0 then return fill(flow, END, 0) end
  redis.call('HINCRBY', flow, 'ended', 1)
  redis.call('HDEL', flow, 'task:' .. number)
  redis.call('ZREM', flow .. ':taken', number)
  if redis.call('HEXISTS', flow, END) == 1 then return end
  local node = node_of(flow, number)
  if state_of(result) == 'succeeded' then succeed(flow, node) else fill(flow, node.error_slot or END, number) end
end
"""
"""The beginning of each script that stores results."""

_PRELUDE: Final = f"""{_RULES}
-- KEYS: the flow's hash. ARGV: its id, and then the script's own.
local flow, id = KEYS[1], ARGV[1]
local ready, taken = flow .. ':ready', flow .. ':taken'
"""

_ADD: Final = """
-- ARGV: head, lease, and a JSON array of the nodes, each as two strings: the node without its task, and the task.
local nodes, now = cjson.decode(ARGV[4]), now_ms()
if redis.call('HEXISTS', flow, END) == 1 then return 0 end
if redis.call('EXISTS', flow) == 0 and cjson.decode(nodes[1][1]).number ~= 1 then return 0 end
redis.call('HSET', flow, 'head', ARGV[2], 'lease', now + ARGV[3])
redis.call('ZADD', DUE, 'LT', now, id)
for _, each in ipairs(nodes) do
  local node = cjson.decode(each[1])
  if node.slot == END then redis.call('HDEL', flow, 'lease') end
  if redis.call('HSETNX', flow, 'node:' .. node.number, each[1]) == 1 then
    if node.slot and redis.call('HEXISTS', flow, node.slot) == 0 then
      redis.call('ZADD', flow .. ':open', gather_of(node.slot), node.slot)
    end
    if node.number < 0 then
      join(flow, node.number)
    else
      redis.call('HSET', flow, 'task:' .. node.number, each[2], 'steps', node.number)
      if not node.after or redis.call('HEXISTS', flow, 'ok:' .. node.after) == 1 then
        redis.call('ZADD', ready, node.number, node.number)
      else
        redis.call('ZADD', flow .. ':pending', node.after, node.number)
      end
    end
  end
end
return 1
"""

_TAKE: Final = """
-- ARGV: window, lease. Returns the fields of `Taken`. The steps of a lost answer are taken again after their lease.
if not redis.call('ZSCORE', DUE, id) then return {{}, 0, 0, 0} end
local now, lease = now_ms(), tonumber(redis.call('HGET', flow, 'lease')) or math.huge
if lease <= now then fill(flow, END, 0) end
if redis.call('HEXISTS', flow, END) == 1 then
  redis.call('ZADD', DUE, now + ARGV[3], id)
  return {{}, 0, 1, 0}
end
local overdue = redis.call('ZRANGE', taken, '-inf', now, 'BYSCORE', 'LIMIT', 0, PAGE + 1)
local steps, size = {}, 0
while overdue[#steps + 1] or (redis.call('ZCARD', taken) < tonumber(ARGV[2]) and redis.call('EXISTS', ready) == 1) do
  if #steps == PAGE or size >= PAGE_BYTES then
    redis.call('ZADD', DUE, now, id)
    return {steps, 1, 0, redis.call('ZCARD', taken)}
  end
  local again = overdue[#steps + 1]
  local number = again or redis.call('ZPOPMIN', ready)[1]
  local task = redis.call('HGET', flow, 'task:' .. number) -- none if it was cancelled before its turn
  if task then
    redis.call('ZADD', taken, now + ARGV[3], number)
    steps[#steps + 1], size = {tonumber(number), task, again and 1 or 0}, size + #task
  elseif again then
    redis.call('ZREM', taken, table.remove(overdue, #steps + 1))
  end
end
local first = tonumber(redis.call('ZRANGE', taken, 0, 0, 'WITHSCORES')[2]) or math.huge
redis.call('ZADD', DUE, math.min(first, lease), id)
return {steps, 0, 0, redis.call('ZCARD', taken)}
"""

_CONFIRM: Final = """
-- ARGV: the steps.
for i = 2, #ARGV do redis.call('ZADD', taken, 'XX', 'inf', ARGV[i]) end
"""

_CLOSE: Final = """
-- ARGV: ttl.
if redis.call('ZREM', DUE, id) == 0 then return end
redis.call('UNLINK', flow .. ':open', flow .. ':pending', ready)
redis.call('ZREMRANGEBYSCORE', taken, '-inf', '(inf')
redis.call('PEXPIRE', taken, ARGV[2])
redis.call('PEXPIRE', flow, ARGV[2])
"""

_DUE: Final = "return redis.call('ZRANGE', DUE, '-inf', now_ms(), 'BYSCORE', 'LIMIT', 0, ARGV[2])"

_STATE: Final = "return redis.call('HMGET', flow, 'head', 'steps', 'ended', END)"

_RESULTS: Final = """
-- ARGV: node, start. Returns the fields of `ResultPage`, or nil.
if tonumber(ARGV[2]) >= 0 then
  local result = redis.call('HGET', flow, 'result:' .. ARGV[2])
  return result and {{result}, 1, 0}
end
if redis.call('HEXISTS', flow, 'ok:' .. ARGV[2]) == 0 then return false end
local gather, items, size = node_of(flow, ARGV[2]), {}, 0
while ARGV[3] + #items < gather.members and #items < PAGE and size < PAGE_BYTES do
  local member = redis.call('HGET', flow, ARGV[2] .. ':' .. (ARGV[3] + #items))
  local result = redis.call('HGET', flow, 'result:' .. member)
  items[#items + 1], size = result or tonumber(member), size + #(result or '')
end
return {items, gather.members, gather.returns_errors and 1 or 0}
"""

_STEPS: Final = """
-- ARGV: start. Returns the name and the state of each step.
local steps, untaken = {}, redis.call('HEXISTS', flow, END) == 1 and 'cancelled' or 'pending'
for number = tonumber(ARGV[2]), math.min(ARGV[2] + PAGE - 1, tonumber(redis.call('HGET', flow, 'steps') or 0)) do
  local result = redis.call('HGET', flow, 'result:' .. number)
  local state = result and state_of(result) or redis.call('ZSCORE', taken, number) and 'submitted' or untaken
  steps[#steps + 1] = {node_of(flow, number).name or '', state}
end
return steps
"""

_NO_TASK: Final = Node(number=0).task


class RedisFlows:
    """Implements `FlowStore`, which describes the methods.

    Args:
        run: runs a script. It takes a description for errors, the script, its keys and its arguments.
    """

    def __init__(self, run: Callable[[str, str, list[str], list[Any]], Awaitable[Any]]) -> None:
        self._run_script = run

    async def _run(self, what: str, script: str, flow_id: str, *args: Any) -> Any:
        return await self._run_script(what, _PRELUDE + script, [f"fog:flow:{flow_id}"], [flow_id, *args])

    async def add(self, head: FlowHead, nodes: Sequence[Node], lease_s: float) -> bool:
        pairs = [
            (encode(msgspec.structs.replace(node, task=_NO_TASK)).decode(), bytes(node.task).decode()) for node in nodes
        ]
        args = (encode(head), round(lease_s * 1000), msgspec.json.encode(pairs))
        return bool(await self._run("submit a flow", _ADD, head.id, *args))

    async def take(self, flow_id: str, window: int, lease_s: float) -> Taken:
        lease_ms = round(lease_s * 1000)
        found, has_more, has_ended, in_flight = await self._run("advance a flow", _TAKE, flow_id, window, lease_ms)
        steps = tuple(ReadyStep(number, msgspec.Raw(task), bool(is_repeat)) for number, task, is_repeat in found)
        return Taken(steps, bool(has_more), bool(has_ended), in_flight)

    async def confirm(self, flow_id: str, numbers: Sequence[int]) -> None:
        await self._run("confirm the steps of a flow", _CONFIRM, flow_id, *numbers)

    async def close(self, flow_id: str, ttl_s: float) -> None:
        await self._run("close a flow", _CLOSE, flow_id, round(ttl_s * 1000))

    async def due(self, limit: int) -> list[str]:
        return [each.decode(errors="replace") for each in await self._run("find due flows", _DUE, "due", limit)]

    async def state(self, flow_id: str) -> FlowState | None:
        head, steps, ended, end = await self._run("read a flow", _STATE, flow_id)
        if head is None:
            return None
        return FlowState(decode(head, FlowHead), int(steps), int(ended or 0), None if end is None else int(end))

    async def results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        if not (found := await self._run("read the results of a flow", _RESULTS, flow_id, node, start)):
            return None
        bodies, total, returns_errors = found
        items = [each if isinstance(each, int) else decode(each, TaskResult) for each in bodies]
        return ResultPage(items, total, bool(returns_errors))

    async def steps(self, flow_id: str, start: int) -> list[StepStatus]:
        found = await self._run("read the steps of a flow", _STEPS, flow_id, start)
        return [
            StepStatus(f"{flow_id}.{number}", name.decode(), state.decode())
            for number, (name, state) in enumerate(found, start)
        ]
