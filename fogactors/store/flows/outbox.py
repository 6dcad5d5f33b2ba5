"""The scripts that select the steps and error handlers to publish. `FlowStore` describes what each of them does."""

from __future__ import annotations

from typing import Final

from fogactors.store.budget import BUDGET, KEY_BYTES
from fogactors.store.flows.rules import script
from fogactors.store.transport import LuaScript
from fogactors.store.windows import KEEP_MS, WINDOWS

UNFINISHED_WINDOWS: Final = 3
"""The maximum number of a flow's taken but unfinished steps, as a multiple of the window size for each of its queues.

This limits the steps that accumulate in workers while they wait for other tasks. The first window of each
task's steps is exempt, so that a branch with many waiting steps does not block the others.
"""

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

_TAKING_HANDLERS: Final = """
-- Returns a page of `HandlerRun`, and the time at which the first lease expires if the outbox is not empty.
local function take_handlers(now, expires)
  local found, runs, size = redis.call('ZRANGE', handlers, 0, PAGE - 1, 'WITHSCORES'), {}, 0
  for i = 1, #found, 2 do
    local run, lease = found[i], tonumber(found[i + 1])
    if lease > now or size >= PAGE_BYTES then break end
    local task, failure = unpack(redis.call('HMGET', flow, 'task:-' .. string.match(run, '^%d+'), 'failure:' .. run))
    redis.call('ZADD', handlers, expires, run)
    runs[#runs + 1], size = {run, task, failure, lease > 0 and 1 or 0}, size + #task + #failure
  end
  return runs, tonumber(found[2])
end
"""

READING: Final = """
-- Returns the data for a `FlowState`.
local function read_state()
  local state = redis.call('HMGET', flow, 'head', 'steps', 'unused', 'ended', END, 'generation:0')
  state[7], state[8] = has_failed(flow) and 1 or 0, redis.call('ZSCORE', DUE, id) and 0 or 1
  return state
end

-- Returns the fields of `ResultPage`, or false.
local function read_results(node, start)
  local number = tonumber(node) > 0 and redis.call('HGET', flow, node .. ':0') or node
  if tonumber(number) >= 0 then
    local result = redis.call('HGET', flow, 'result:' .. number)
    return result and state_of(result) ~= 'replaced' and {{result}, 1, 0, 0}
  end
  if not has(flow, 'ok:' .. number) then return false end
  local gather, items, size = node_of(flow, number), {}, 0
  while start + #items < (gather.members or 0) and #items < PAGE and size < PAGE_BYTES do
    local member = redis.call('HGET', flow, number .. ':' .. (start + #items))
    local result = redis.call('HGET', flow, 'result:' .. member)
    items[#items + 1], size = result or tonumber(member), size + #(result or '')
  end
  return {items, gather.members or 0, gather.returns_errors and 1 or 0, 1}
end
"""

TAKE: Final = script(f"""{_READY}{_TAKING_HANDLERS}{READING}
-- ARGV: window, lease, and optionally the queue and the steps of a `Turn`. Returns the fields of `FlowWork`. If the
-- reply is lost, its steps are taken again after their lease expires.
if not redis.call('ZSCORE', DUE, id) then return {{{{}}, 0, 0, 0, {{}}}} end
ignore_memory_limit()
local now, lease = now_ms(), tonumber(redis.call('HGET', flow, 'lease')) or math.huge
if lease <= now then fill(flow, END, 0) end
if has_failed(flow) and number_at(flow, END) == 0 then -- A step's handlers fire when its result is recorded.
  fire(flow, tonumber(redis.call('HGET', flow, 'handler')), redis.call('HGET', flow, 'result:0') or '')
end
local runs, next_lease = take_handlers(now, now + ARGV[3])
if #runs > 0 then
  redis.call('ZADD', DUE, now, id)
  return {{{{}}, 1, 0, 0, runs}}
end
if has(flow, END) then
  for queue in ready_queues() do redis.call('ZREM', read_window(queue, now).waiting, id) end
  redis.call('ZADD', DUE, next_lease or now + ARGV[3], id)
  if next_lease then return {{{{}}, 0, 0, 0, runs}} end
  local last = redis.call('HGET', flow, END)
  return {{{{}}, 0, {{read_state(), tonumber(last) >= 0 and read_results(last, 0)}}, 0, runs}}
end
lease = math.min(lease, next_lease or math.huge)
local window_size, interval = tonumber(ARGV[2]), tonumber(ARGV[3])
local steps, size, due = {{}}, 0, lease

local function is_page_full() return #steps == PAGE or size >= PAGE_BYTES end

-- Adds a step to the reply, and returns whether it did. A step has no task if it was cancelled before its turn.
local function add(number, is_repeat, sequence)
  local task = redis.call('HGET', flow, 'task:' .. number)
  if not task then return false end
  redis.call('ZADD', taken, now + interval, number)
  local generation = number_at(flow, 'generation:' .. number)
  steps[#steps + 1], size = {{tonumber(number), task, is_repeat, sequence, generation}}, size + #task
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
  local room = most - redis.call('ZCARD', taken)
  if queue == '' then
    has_more = take(low, high, window_size - redis.call('ZCARD', taken)) and is_page_full() or has_more
  elseif is_page_full() then
    has_more = true
  else
    if room <= 0 then room, high = math.huge, low + window_size end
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
if not overdue then -- A key of the wrong type can stall a flow. The resulting error makes the caller fail it.
  for _, key in ipairs({{':open', ':pending'}}) do redis.call('ZCARD', flow .. key) end
end
due = math.min(due, tonumber(overdue) or due, deferred and deferred - DEFERRED or due)
redis.call('ZADD', DUE, has_more and now or due, id)
return {{steps, has_more and 1 or 0, 0, redis.call('ZCARD', taken), runs}}
""")

RELEASE: Final = LuaScript(f"""{BUDGET}{WINDOWS}
-- ARGV: queue, sequence number, window, lease, limit. Returns the steps per turn, followed by the IDs of the flows.
ignore_memory_limit()
local now, sequence, size = now_ms(), tonumber(ARGV[2]), tonumber(ARGV[3])
local window, turns = read_window(ARGV[1], now), {{0}}
if sequence > window.received and sequence <= window.sent then -- A higher number was sent before a restore.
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

DEFER: Final = script(f"""{_READY}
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

CONFIRM: Final = script("""
-- ARGV: the steps.
ignore_memory_limit()
for i = 2, #ARGV do redis.call('ZADD', taken, 'XX', 'inf', ARGV[i]) end
""")

CONFIRM_HANDLERS: Final = script("""
-- ARGV: the runs.
ignore_memory_limit()
for i = 2, #ARGV do
  if redis.call('ZREM', handlers, ARGV[i]) == 1 then
    grow(flow, 0 - #redis.call('HGET', flow, 'failure:' .. ARGV[i]))
    redis.call('HDEL', flow, 'failure:' .. ARGV[i])
  end
end
""")
