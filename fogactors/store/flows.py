"""Storage for flow state.

A flow is stored as numbered nodes. Steps are numbered upward from 1, and gathers downward from -1. A node may fill a
*slot*, which is the position of one member in the results of a gather. Filling the special slot `END` finishes the
flow. Each slot is filled only once.

    chain(a, gather([b, c], into=d))      node    1: a   2: b   3: c   -1: gather   4: d
                                          after   START  1      1                   -1
                                          slot           -1:0   -1:1                END

There is no method for finishing a step. Instead, `Store.record`, `record_new` and `cancel` recognize a step by its ID
and advance the flow in the same atomic operation that stores the result, regardless of which process records it:

- A successful step fills its slot, and the steps that depend on it become ready. Any other outcome fills the step's
  `error_slot`.
- A gather succeeds when its set of open slots is empty. A set is used because a counter would count a redelivered step
  twice.
- A result recorded under the ID of the flow itself, such as a cancellation, fills `END`. A step whose result has the
  note `FLOW_CANCELLED` also fills `END`. This is needed because only the executors, and not the store, learn of a
  cancellation during a store outage.

Ready steps form a transactional outbox: a client calls `take`, publishes the steps, and calls `confirm`. The flow keeps
a copy of each result, and its keys do not expire until `close` is called, so a flow can outlive the result TTL.

`take` returns only the steps that fit in the window of their queue (see `fogactors.store.windows`). To find them, it
sorts `ready` into ranges of scores: new entries, then one range for each queue, and then the steps that `defer` has
returned to the store. Within the range of a queue, the flow's tasks alternate, so that no task blocks the others.

A flow fails if its own size exceeds half of the flow memory (see `fogactors.store.budget`). If flows together have used
up their share, a result that would enlarge a flow waits in the broker instead. Partially finished flows could then
deadlock, so the flow that crossed the limit becomes the *lead flow*, and may keep growing until it is closed. The
lead flow may stall, so the last part of the share is reserved for flows that are smaller than the average.

| Key | Type | Content |
|---|---|---|
| `fog:flow:<id>` | hash | `head`, `steps`, `ended`, `lease`, `bytes`, slots; `<node/task/result/ok>:<n>` |
| `fog:flow:<id>:open` | sorted set | Open slots, scored by gather |
| `fog:flow:<id>:pending` | sorted set | Pending steps, scored by the node that they are waiting for |
| `fog:flow:<id>:ready` | sorted set | Ready steps, scored as described above |
| `fog:flow:<id>:taken` | sorted set | Taken steps, scored by lease expiry time, or infinity once confirmed |
| `fog:flow:due` | sorted set | Flows that are not closed, scored by the time at which `take` may have work |
| `fog:budget:lead` | string | The ID of the lead flow, which only executors and the reaper may read |

Times are in milliseconds and use the store's clock.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final, Literal

import msgspec
from msgspec import Raw, Struct

from fogactors.errors import WireError
from fogactors.messages import UTC, TaskMessage, TaskResult, TaskState
from fogactors.store.budget import BUDGET, FLOW_SHARE, KEY_BYTES
from fogactors.store.holds import RETAIN
from fogactors.store.transport import LuaScript, Operations, ttl_ms
from fogactors.store.windows import KEEP_MS, WINDOWS
from fogactors.wire.codec import decode, encode

FLOW: Final = ".flow"
"""The suffix of a flow's ID. The ID of a step is `<flow id>.<number>`."""
START: Final = 0
"""The number of the node that represents the start of a flow. Steps that depend on this node are ready immediately."""
END: Final = "0:0"
FLOW_CANCELLED: Final = "its flow was cancelled"
"""The note in the result of a step that was cancelled along with its flow."""

PAGE: Final = 500
PAGE_BYTES: Final = 256 * 1024
"""The maximum page size in bytes. A page is full when it reaches this size or contains `PAGE` entries."""

STEP_BYTES: Final = 300
"""The approximate memory that Redis needs for a step, in addition to the step's JSON."""
FIRST_RESULT_SHARE: Final = 0.7
"""The share of the flow memory at which the first result of a flow waits. New flows are rejected at a lower share."""
LATER_RESULT_SHARE: Final = 23 / 30
"""The share at which later results wait. It is higher, so that flows that already have results take precedence."""

UNFINISHED_WINDOWS: Final = 3
"""The maximum number of a flow's steps that are taken but unfinished, in windows per queue that the flow uses.

This limits the steps that accumulate in workers while they wait for other tasks.
"""

StepState = TaskState | Literal["pending", "submitted"]

_ID: Final = re.compile(r"(.+\.flow)(?:\.([1-9][0-9]{0,8}))?")


def node_of(task_id: str) -> tuple[str, int] | None:
    """Return the flow ID and node number for a task ID, or `None` if the task is not part of a flow."""
    found = _ID.fullmatch(task_id) if FLOW in task_id else None
    return None if found is None else (found[1], int(found[2] or START))


class FlowHead(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Flow metadata, used to build the flow's result and history entry. The fields match those of `TaskMessage`."""

    id: str
    name: str
    created: UTC
    correlation_id: str
    causation_id: str | None = None
    traceparent: str | None = None
    headers: dict[str, str] | None = None
    result_ttl: float | None = None


class FlowNode(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A node in a flow, which is either a step (one task) or a gather (a group of results to collect).

    Attributes:
        slot: The slot that the node fills when it succeeds, as `<gather>:<position>`. Empty if it fills no slot.
        error_slot: The slot that a step fills if it does not succeed.
        after: The node that must succeed before a step is ready.
        name: The name of a step's task.
        queue: The name of a step's queue. Empty if an earlier version submitted the flow.
        task: The JSON of a step's `TaskMessage`.
        members: The number of slots in a gather.
        returns_errors: Whether a gather returns the failures of its members as values.
    """

    number: int
    slot: str = ""
    error_slot: str = END
    after: int = START
    name: str = ""
    queue: str = ""
    task: Raw = Raw(b"null")
    members: int = 0
    returns_errors: bool = False


class ReadyStep(Struct, frozen=True):
    """A step that is ready to be published.

    `is_repeat` is true if `take` has returned the step before. In that case, the broker may already have the step.
    `sequence` is the step's sequence number in the window of its queue, or 0 if its queue is unknown.
    """

    number: int
    task: Raw
    is_repeat: bool
    sequence: int = 0


class Turn(Struct, frozen=True):
    """The permission for a waiting flow to publish up to `steps` steps to a queue."""

    flow_id: str
    queue: str
    steps: int


class FlowWork(Struct, frozen=True):
    """The pending work for a flow, as returned by `take`.

    Attributes:
        steps: The steps to publish and then pass to `confirm`.
        has_more: Whether another call would return more steps.
        is_finished: Whether the flow has finished but is not yet closed.
        in_flight: The number of steps that have been taken but have not finished, if the flow is still running.
    """

    steps: tuple[ReadyStep, ...] = ()
    has_more: bool = False
    is_finished: bool = False
    in_flight: int = 0


class FlowState(Struct, frozen=True):
    """The progress of a flow.

    Attributes:
        steps: The number of steps that have been added.
        finished: The number of steps that have a result.
        end: The node that finished the flow, or `None` if the flow is still running.
    """

    head: FlowHead
    steps: int
    finished: int
    end: int | None


class ResultPage(Struct, frozen=True):
    """One page of a node's results.

    `total` is the number of results across all pages. An integer in `items` is the node number of a nested gather.
    """

    items: list[TaskResult | int]
    total: int = 1
    returns_errors: bool = False


class StepStatus(Struct, frozen=True):
    """The status of a single flow step.

    Attributes:
        task_id: The step's task ID, which can be passed to `Service.handle`.
        name: The name of the step's task.
        state: `pending` until the step is submitted, `submitted` while it is queued, running or delayed, and then its
            outcome.
    """

    task_id: str
    name: str
    state: StepState


_RULES: Final = f"""
local DUE, END, PAGE, PAGE_BYTES = 'fog:flow:due', '{END}', {PAGE}, {PAGE_BYTES}

local function node_of(flow, number)
  local node = redis.call('HGET', flow, 'node:' .. number)
  return node and cjson.decode(node)
end

local function gather_of(slot) return string.match(slot, '^[^:]+') end

-- The state precedes the value, which may be large, or nested too deeply for cjson.
local function state_of(result) return string.match(result, '"state":"([%a_]+)"') end

local function make_ready(flow, number) redis.call('ZADD', flow .. ':ready', number, number) end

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
    make_ready(flow, step)
  end
  redis.call('ZREMRANGEBYSCORE', flow .. ':pending', node.number, node.number)
end

local function size_of(flow) return tonumber(redis.call('HGET', flow, 'bytes')) or 0 end

local function grow(flow, bytes)
  local size = size_of(flow) + bytes
  set_size('flows', flow, size) -- This comes first, so that a retry after an error does not count the bytes twice.
  redis.call('HSET', flow, 'bytes', size)
  if budget then budget.flows, budget.spare = budget.flows + bytes, budget.spare - bytes end
end

-- A step's result replaces its message. STEP_BYTES already covers a slightly larger result.
local function growth_of(flow, number, result)
  local growth = #result - #(redis.call('HGET', flow, 'task:' .. number) or '')
  return growth > {STEP_BYTES // 2} and growth or 0
end

-- Returns the slot that a step fills with this result, if any.
local function slot_of(node, result)
  local state = state_of(result)
  if state == 'succeeded' then return node.slot end
  local with_flow = state == 'cancelled' and string.find(result, '"note":"{FLOW_CANCELLED}"', 1, true)
  return with_flow and END or node.error_slot or END
end

-- Returns the reason why a flow cannot have this size, if any. A flow may use half of `memory`.
local function size_error(size, memory)
  if size <= memory / 2 then return end
  local text = "the flow needs at least %s, but may use only %s of the store's %s; "
    .. 'pass references to large values, split the flow, '
    .. 'or raise the limit (maxmemory on Redis, [store] memory_mb on `fogactors up`)'
  return string.format(text, mib(size), mib(math.max(0, memory / 2)), mib(budget.limit))
end
"""

_STUB: Final = '{"schema":"result/1","task_id":"","name":"","state":"%s","error":%s,"finished":"1970-01-01T00:00:00Z"}'
"""The template of a `TaskResult` that the store writes itself, with only a state and an error."""
_TOO_LARGE: Final = '{"type":"StoreFull","message":"%s"}'

ON_RECORDED: Final = f"""
local function is_open_flow(id) return string.find(id, '%.flow$') and redis.call('ZSCORE', 'fog:flow:due', id) end

-- Finishes the step or the flow whose result is stored under this key, if it is one. A second call has no effect.
local function flow_on_recorded(key, result)
  if not string.find(key, '.flow', 1, true) then return end
  {_RULES}
  local id, number = string.match(key, '^fog:result:(.+%.flow)%.([1-9]%d*)$')
  if not id then id, number = string.match(key, '^fog:result:(.+%.flow)$'), 0 end
  if not id then return end
  local flow = 'fog:flow:' .. id
  if tonumber(number) > (tonumber(redis.pcall('HGET', flow, 'steps')) or -1) then return end
  if redis.call('HEXISTS', flow, 'result:' .. number) == 1 then return end
  local growth = number == 0 and 0 or growth_of(flow, number, result)
  if growth > 0 then
    local is_running = redis.call('HEXISTS', flow, END) == 0
    local reason = is_running and size_error(size_of(flow) + growth, measure().flow_memory)
    if reason then
      redis.call('HSET', flow, 'result:0', string.format('{_STUB}', 'failed', string.format('{_TOO_LARGE}', reason)))
      fill(flow, END, 0)
    end
    if is_running and not reason then
      grow(flow, growth)
    else -- A finished flow only needs the state.
      result = string.format('{_STUB}', state_of(result) or '', 'null')
    end
  end
  redis.call('HSET', flow, 'result:' .. number, result)
  redis.call('ZADD', DUE, 'XX', 'LT', now_ms(), id)
  if number == 0 then return fill(flow, END, 0) end
  redis.call('HINCRBY', flow, 'ended', 1)
  redis.call('HDEL', flow, 'task:' .. number)
  redis.call('ZREM', flow .. ':taken', number)
  if redis.call('HEXISTS', flow, END) == 1 then return end
  local node = node_of(flow, number)
  if state_of(result) == 'succeeded' then return succeed(flow, node) end
  fill(flow, slot_of(node, result), number)
end
"""
"""Lua code that is prepended to every script that stores results. It requires `BUDGET`."""

FLOW_BACKPRESSURE: Final = f"""
-- Returns true if this is the result of a step, and must wait because flows have used up their share of the memory.
local function flow_must_wait(task_id, result)
  local id, number = string.match(task_id, '^(.+%.flow)%.([1-9]%d*)$')
  if not id then return false end
  {_RULES}
  local flow, LEAD = 'fog:flow:' .. id, 'fog:budget:lead'
  -- The result for a corrupt flow is stored, and the flow fails when it is next advanced.
  local is_intact, growth = pcall(function()
    local is_awaited = redis.call('HEXISTS', flow, 'task:' .. number) == 1 and redis.call('HEXISTS', flow, END) == 0
    local bytes = is_awaited and growth_of(flow, number, result) or 0
    return bytes > 0 and slot_of(node_of(flow, number), result) ~= END and bytes -- Finishing a flow frees its memory.
  end)
  if not is_intact or not growth then return false end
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
"""
"""Lua code for the script that stores a result, used if the caller accepts backpressure. It requires `BUDGET`."""

_PRELUDE: Final = f"""{BUDGET}{RETAIN}{_RULES}
-- KEYS: the flow's hash. ARGV: its id, and then the script's own.
local flow, id = KEYS[1], ARGV[1]
local ready, taken = flow .. ':ready', flow .. ':taken'
"""


def _script(body: str) -> LuaScript:
    return LuaScript(_PRELUDE + body)


_ADD: Final = _script(f"""
-- ARGV: head, lease, and a JSON array of the nodes, each as two strings: the node without its task, and the task.
local nodes, now = cjson.decode(ARGV[4]), now_ms()
if redis.call('HEXISTS', flow, END) == 1 then return 0 end
local is_new, first = redis.call('EXISTS', flow) == 0, cjson.decode(nodes[1][1]).number
if is_new and first ~= 1 then return 0 end
local rejected = is_new and rejection('flows') or measure().is_full and out_of_memory()
if rejected then return rejected end
if redis.call('HEXISTS', flow, 'node:' .. first) == 0 then
  local bytes = #ARGV[2] + #ARGV[4] + {STEP_BYTES} * #nodes
  local size = size_of(flow) -- A submitter cannot wait, so it may use only memory that other flows do not use.
  local reason = size_error(size + bytes, budget.flow_memory - (budget.flows - size))
  if reason then return out_of_memory(reason) end
  grow(flow, bytes)
end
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
        make_ready(flow, node.number)
      else
        redis.call('ZADD', flow .. ':pending', node.after, node.number)
      end
    end
  end
end
return 1
""")

_READY: Final = f"""{WINDOWS}
local RANGE, DEFERRED = 2^36, 2^50 -- The width of a range of scores in `ready`, and the start of the last range.

local function first_ready(low, high, count)
  return redis.call('ZRANGE', ready, low, high, 'BYSCORE', 'LIMIT', 0, count)
end

-- Moves the steps between two scores to the ranges of their queues. Returns true if more steps may remain.
local function sort_ready(low, high)
  local numbers, scores, arguments = first_ready(low, high, PAGE), {{}}, {{}}
  for _, number in ipairs(numbers) do
    local node = node_of(flow, number)
    local queue = 'queue:' .. (node.queue or '')
    local field = queue .. ' ' .. (node.name or '') -- This holds the last score of the task in this queue.
    local score = scores[field] or tonumber(redis.call('HGET', flow, field) or redis.call('HGET', flow, queue))
    if not score then
      score = RANGE * redis.call('HINCRBY', flow, 'queues', 1)
      redis.call('HSET', flow, queue, score)
    end
    scores[field] = score + 1
    arguments[#arguments + 1], arguments[#arguments + 2] = score + 1, number
  end
  for field, score in pairs(scores) do redis.call('HSET', flow, field, score) end
  if #numbers > 0 then redis.call('ZADD', ready, unpack(arguments)) end
  return #numbers == PAGE
end

-- Iterates over the queues that have ready steps. Yields the name and the lowest and highest scores of each.
local function ready_queues()
  local low = RANGE
  return function()
    local first = redis.call('ZRANGE', ready, low, DEFERRED - 1, 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')
    if not first[1] then return end
    low = (math.floor(first[2] / RANGE) + 1) * RANGE
    return node_of(flow, first[1]).queue or '', low - RANGE, low - 1
  end
end
"""

_TAKE: Final = _script(f"""{_READY}
-- ARGV: window, lease, and optionally the queue and the steps of a `Turn`. Returns the fields of `FlowWork`. The steps
-- of a lost reply are taken again after their lease.
if not redis.call('ZSCORE', DUE, id) then return {{{{}}, 0, 0, 0}} end
ignore_memory_limit()
local now, lease = now_ms(), tonumber(redis.call('HGET', flow, 'lease')) or math.huge
if lease <= now then fill(flow, END, 0) end
if redis.call('HEXISTS', flow, END) == 1 then
  for queue in ready_queues() do redis.call('ZREM', read_window(queue, now).waiting, id) end
  redis.call('ZADD', DUE, now + ARGV[3], id)
  return {{{{}}, 0, 1, 0}}
end
local window_size, interval = tonumber(ARGV[2]), tonumber(ARGV[3])
local steps, size, due = {{}}, 0, lease

local function is_page_full() return #steps == PAGE or size >= PAGE_BYTES end

-- Adds a step to the reply, and returns whether it did. A step has no task if it was cancelled before its turn.
local function add(number, is_repeat, sequence)
  local task = redis.call('HGET', flow, 'task:' .. number)
  if not task then return false end
  redis.call('ZADD', taken, now + interval, number)
  steps[#steps + 1], size = {{tonumber(number), task, is_repeat, sequence}}, size + #task
  return true
end

-- Takes up to `count` steps from a range of `ready`, and returns whether any steps remain in it.
local function take(low, high, count, window)
  while count > 0 and not is_page_full() do
    local numbers, used = first_ready(low, high, math.min(count, PAGE - #steps)), 0
    if #numbers == 0 then return false end
    while used < #numbers and not is_page_full() do
      used = used + 1
      if add(numbers[used], 0, window and window.sent + 1 or 0) then
        count = count - 1
        if window then window.sent = window.sent + 1 end
      end
    end
    redis.call('ZREM', ready, unpack(numbers, 1, used))
  end
  return #first_ready(low, high, 1) > 0
end

-- Overdue steps were counted when they were first taken, so they reuse the latest sequence number.
for _, number in ipairs(redis.call('ZRANGE', taken, '-inf', now, 'BYSCORE', 'LIMIT', 0, PAGE)) do
  if is_page_full() then break end
  local queue = node_of(flow, number).queue
  if not add(number, 1, queue and read_window(queue, now).sent or 0) then redis.call('ZREM', taken, number) end
end
local has_more = sort_ready(0, RANGE - 1)
has_more = sort_ready(DEFERRED, DEFERRED + now) or has_more or is_page_full()
local most = {UNFINISHED_WINDOWS} * window_size * (tonumber(redis.call('HGET', flow, 'queues')) or 0)
for queue, low, high in ready_queues() do
  local room = (queue == '' and window_size or most) - redis.call('ZCARD', taken)
  if queue == '' then
    has_more = take(low, high, room) and is_page_full() or has_more
  elseif room > 0 and is_page_full() then
    has_more = true
  elseif room > 0 then
    local window = read_window(queue, now)
    local count = allowance(window, window_size, id, queue == ARGV[4] and tonumber(ARGV[5]), now, interval)
    local remains = take(low, high, math.min(count, room), window)
    if remains and is_page_full() then
      has_more = true
    elseif remains and count < room then
      due = math.min(due, wait_for_turn(window, id, now, interval))
    else
      redis.call('ZREM', window.waiting, id)
    end
    save_window(window)
  end
end
local overdue = redis.call('ZRANGE', taken, 0, 0, 'WITHSCORES')[2]
local deferred = redis.call('ZRANGE', ready, DEFERRED, '+inf', 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')[2]
due = math.min(due, tonumber(overdue) or due, deferred and deferred - DEFERRED or due)
redis.call('ZADD', DUE, has_more and now or due, id)
return {{steps, has_more and 1 or 0, 0, redis.call('ZCARD', taken)}}
""")

_RELEASE: Final = LuaScript(f"""{BUDGET}{WINDOWS}
-- ARGV: queue, sequence number, window, lease, limit. Returns the steps per turn, followed by the IDs of the flows.
ignore_memory_limit()
local now, sequence, size = now_ms(), tonumber(ARGV[2]), tonumber(ARGV[3])
local window, turns = read_window(ARGV[1], now), {{0}}
if sequence > window.received and sequence <= window.sent then -- A higher number predates a restore.
  window.received = sequence
  postpone_probe(window, size, now, ARGV[4])
  save_window(window)
end
local free = free_slots(window, size)
if free <= 0 then return turns end
local waiting = redis.call('ZPOPMIN', window.waiting, math.min(free, tonumber(ARGV[5])))
for i = 1, #waiting, 2 do
  redis.call('ZADD', 'fog:flow:due', 'XX', 'LT', now + ARGV[4], waiting[i]) -- The caller may crash.
  turns[1], turns[#turns + 1] = math.floor(free / #turns), waiting[i]
end
return turns
""")

DEFER: Final = _script(f"""{_READY}
-- ARGV: step, copy, its version, delay, window. Returns 1 if the store keeps the copy.
local number, copy, version, now = ARGV[2], ARGV[3], tonumber(ARGV[4]), now_ms()
local task = redis.call('HGET', flow, 'task:' .. number)
if task == copy then return 1 end
if not task or redis.call('HEXISTS', flow, END) == 1 or not redis.call('ZSCORE', taken, number) then return 0 end
-- A stale duplicate must not replace a later copy, because the executor would discard it.
local stored_version = tonumber(redis.call('HGET', flow, 'version:' .. number))
if version <= (stored_version or -1) or measure().is_full then return 0 end
local queue = node_of(flow, number).queue or ''
local delayed, due = 'fog:window:delayed:' .. queue, now + ARGV[5]
if not tonumber(redis.pcall('ZREMRANGEBYSCORE', delayed, '-inf', now)) then redis.call('UNLINK', delayed) end
if redis.call('ZCARD', read_window(queue, now).waiting) == 0 and redis.call('ZCARD', delayed) < tonumber(ARGV[6]) then
  redis.call('ZADD', delayed, due, id .. '.' .. number)
  redis.call('PEXPIRE', delayed, {KEEP_MS})
  return 0
end
grow(flow, #copy - #task + (stored_version and 0 or {KEY_BYTES}))
redis.call('ZADD', ready, DEFERRED + due, number)
redis.call('ZADD', DUE, 'XX', 'LT', due, id)
redis.call('ZREM', taken, number)
redis.call('HSET', flow, 'version:' .. number, version, 'task:' .. number, copy)
return 1
""")

_CONFIRM: Final = _script("""
-- ARGV: the steps.
ignore_memory_limit()
for i = 2, #ARGV do redis.call('ZADD', taken, 'XX', 'inf', ARGV[i]) end
""")

_CLOSE: Final = _script("""
-- ARGV: ttl.
if redis.call('ZREM', DUE, id) == 0 then return end
redis.call('UNLINK', flow .. ':open', flow .. ':pending', ready)
redis.call('ZREMRANGEBYSCORE', taken, '-inf', '(inf')
local bytes = tonumber(redis.pcall('HGET', flow, 'bytes')) or 0
set_size('flows', flow, 0)
retain(id, {flow, redis.call('EXISTS', taken) == 1 and taken or nil}, bytes, ARGV[2])
""")

_DUE: Final = _script("""
-- ARGV: limit, lease.
local now = now_ms()
local due = redis.call('ZRANGE', DUE, '-inf', now, 'BYSCORE', 'LIMIT', 0, ARGV[2])
if #due > 0 then ignore_memory_limit() end
for _, each in ipairs(due) do redis.call('ZADD', DUE, now + ARGV[3], each) end
return due
""")

_UNCLOSED: Final = _script("return redis.call('ZSCAN', DUE, ARGV[2], 'COUNT', PAGE)")

_REOPEN: Final = _script("""
-- ARGV: an identifier of the data loss.
-- Attempt records are deleted, because the executor would otherwise reject the republished steps as duplicates.
if not redis.call('ZSCORE', DUE, id) or redis.call('HGET', flow, 'reopened') == ARGV[2] then return end
ignore_memory_limit()
redis.call('HSET', flow, 'reopened', ARGV[2])
for _, step in ipairs(redis.call('ZRANGE', taken, 0, -1)) do
  redis.call('ZADD', taken, 0, step)
  redis.call('PEXPIRE', 'fog:attempt:0:' .. id .. '.' .. step, 0)
end
redis.call('ZADD', DUE, 'LT', now_ms(), id)
""")

_STATE: Final = _script("return redis.call('HMGET', flow, 'head', 'steps', 'ended', END)")

_RESULTS: Final = _script("""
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
""")

_STEPS: Final = _script("""
-- ARGV: start. Returns the name and the state of each step.
local steps, untaken = {}, redis.call('HEXISTS', flow, END) == 1 and 'cancelled' or 'pending'
for number = tonumber(ARGV[2]), math.min(ARGV[2] + PAGE - 1, tonumber(redis.call('HGET', flow, 'steps') or 0)) do
  local result = redis.call('HGET', flow, 'result:' .. number)
  local state = result and state_of(result) or redis.call('ZSCORE', taken, number) and 'submitted' or untaken
  steps[#steps + 1] = {node_of(flow, number).name or '', state}
end
return steps
""")

_NO_TASK: Final = FlowNode(number=0).task


class FlowStore(Operations):
    """The store operations for flows, shared by all services."""

    async def _run(self, operation: str, script: LuaScript, flow_id: str, *args: Any, durable: bool = True) -> Any:
        return await self.transport.run(operation, script, [f"fog:flow:{flow_id}"], [flow_id, *args], durable=durable)

    async def add(self, head: FlowHead, nodes: Sequence[FlowNode], lease_s: float) -> bool:
        """Add the next batch of nodes to a flow. If the flow has already finished, add nothing and return `False`.

        Adding step 1 creates the flow. A gather must be added after its members, and the node with the slot `END` must
        be added last. Until that node is added, each call must follow the previous call within `lease_s` seconds. If a
        call is late, the `START` node finishes the flow without a result.

        Raises:
            StoreFull: Flows have reached their share of the memory, or this flow is too large.
        """
        pairs = [
            (encode(msgspec.structs.replace(node, task=_NO_TASK)).decode(), bytes(node.task).decode()) for node in nodes
        ]
        args = (encode(head), round(lease_s * 1000), msgspec.json.encode(pairs))
        return bool(await self._run("submit a flow", _ADD, head.id, *args))

    async def take(self, flow_id: str, window: int, lease_s: float, turn: Turn | None = None) -> FlowWork:
        """Lease a page of ready steps for publishing. If a queue's window is full, add the flow to its waiting list.

        Args:
            flow_id: The ID of the flow.
            window: The maximum number of steps per queue, for all flows together. If the steps do not name their
                queues, it is the maximum number of this flow's steps that may be taken but unfinished.
            lease_s: Seconds after which the steps can be taken again, unless they are confirmed or have finished.
            turn: The flow's turn, if `release` has returned one.
        """
        args = (window, round(lease_s * 1000), *((turn.queue, turn.steps) if turn else ()))
        found, has_more, is_finished, in_flight = await self._run("advance a flow", _TAKE, flow_id, *args)
        steps = tuple(ReadyStep(number, Raw(task), bool(again), sequence) for number, task, again, sequence in found)
        return FlowWork(steps, bool(has_more), bool(is_finished), in_flight)

    async def release(self, queue: str, sequence: int, window: int, lease_s: float, limit: int) -> list[Turn]:
        """Record that the steps up to `sequence` have left a queue, and share the free slots among waiting flows.

        Return up to `limit` turns to pass to `take`. A flow whose turn is not used is due after `lease_s` seconds.
        """
        args = [queue, sequence, window, round(lease_s * 1000), limit]
        steps, *flow_ids = await self.transport.run("release a flow window", _RELEASE, [], args, durable=False)
        return [Turn(each.decode(errors="replace"), queue, steps) for each in flow_ids]

    async def defer(self, flow_id: str, number: int, copy: bytes, delay_s: float, window: int) -> bool:
        """Offer the store a step that must wait. If this returns `False`, publish the step to a delay queue instead.

        Steps return from a delay queue regardless of the window. The store therefore keeps a step if flows are waiting
        for the window, or if `window` steps are already delayed. `take` returns `copy` after `delay_s` seconds.
        """
        task = decode(copy, TaskMessage)
        version = (task.generation << 32) + task.hops
        return bool(await self._run("defer a step", DEFER, flow_id, number, copy, version, ttl_ms(delay_s), window))

    async def confirm(self, flow_id: str, numbers: Sequence[int]) -> None:
        """Record that steps leased by `take` have been published."""
        await self._run("confirm the steps of a flow", _CONFIRM, flow_id, *numbers)

    async def close(self, flow_id: str, ttl_s: float) -> None:
        """Set a finished flow to expire in `ttl_s` seconds. Call this once the flow's result has been recorded."""
        await self._run("close a flow", _CLOSE, flow_id, round(ttl_s * 1000))

    async def due(self, limit: int, lease_s: float = 0.0) -> list[str]:
        """Return the IDs of up to `limit` flows that may have pending work for `take`, most overdue first.

        The returned flows are not due again for `lease_s` seconds unless `take` succeeds. This prevents flows that
        fail repeatedly from starving the others.
        """
        found = await self._run("find due flows", _DUE, "due", limit, round(lease_s * 1000), durable=False)
        return [each.decode(errors="replace") for each in found]

    async def unclosed(self) -> AsyncGenerator[str]:
        """Yield the ID of each flow that has not been closed, possibly more than once."""
        cursor = b"0"
        while True:
            cursor, found = await self._run("list the flows", _UNCLOSED, "due", cursor, durable=False)
            for each in found[::2]:
                yield each.decode(errors="replace")
            if int(cursor) == 0:
                return

    async def reopen(self, flow_id: str, loss: str) -> None:
        """Make `take` return a restored flow's unfinished steps again, because the broker may no longer have them.

        Only the first call for each `loss` has an effect.
        """
        await self._run("resume a restored flow", _REOPEN, flow_id, loss)

    async def state(self, flow_id: str) -> FlowState | None:
        """Return the progress of a flow, or `None` if the flow does not exist."""
        head, steps, finished, end = await self._run("read a flow", _STATE, flow_id)
        if head is None:
            return None
        try:
            return FlowState(decode(head, FlowHead), int(steps), int(finished or 0), None if end is None else int(end))
        except (TypeError, ValueError) as error:
            raise WireError(f"the state of flow {flow_id} cannot be read: {error}") from error

    async def results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        """Return a step's result, or a page of a gather's results starting at position `start`.

        Return `None` if the node has not finished.
        """
        if not (found := await self._run("read the results of a flow", _RESULTS, flow_id, node, start)):
            return None
        bodies, total, returns_errors = found
        items = [each if isinstance(each, int) else decode(each, TaskResult) for each in bodies]
        return ResultPage(items, total, bool(returns_errors))

    async def steps(self, flow_id: str, start: int) -> list[StepStatus]:
        """Return one page of step statuses, starting at step number `start`."""
        found = await self._run("read the steps of a flow", _STEPS, flow_id, start, durable=False)
        return [
            StepStatus(f"{flow_id}.{number}", name.decode(), state.decode())
            for number, (name, state) in enumerate(found, start)
        ]
