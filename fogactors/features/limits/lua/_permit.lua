-- The common part of the scripts for one permit. It loads the state of the permit's key.

--- @include limits/_list
--- @import fogactors.wire.messages: GUARANTEE_EVERY, PRIORITIES
--- @import fogactors.wire.ids: FLOW_END
--- @import fogactors.features.limits.store: KEEP_S, KEYED, KEY_INDEX, PRUNE
--- @import fogactors.store.results: CANCELLED
--- @keys state, permits
--- @args name, key, entry, channel, holder, at_once:number, interval:number, lease:number

local hash = string.match(entry, '^%S*')
local needs_permit = at_once > 0
select_limit(name)

local announced = checked('HMGET', rule, 'until', 'at_once', 'interval', 'changed')
local has_rule = now < (tonumber(announced[1]) or 0)
if has_rule then at_once, interval = tonumber(announced[2]), tonumber(announced[3]) end

local known = checked('HMGET', state, 'next_start', 'interval', 'moved', 'run_s', 'lag_s', 'hurry_until',
  'skipped0', 'skipped1', 'skipped2')
local next_start, moved = rescale(known[1], known[2], interval), tonumber(known[3]) or now
local run, lag, hurry = tonumber(known[4]) or 0, tonumber(known[5]) or 0, tonumber(known[6]) or 0
local LAST_LEVEL, MAX_SKIPS = #PRIORITIES - 1, GUARANTEE_EVERY - 1
local skipped = {}
for level = 0, LAST_LEVEL do skipped[level] = tonumber(known[7 + level]) or 0 end

local function is_full() return at_once > 0 and checked('ZCARD', permits) >= at_once end
local function keep_until(target, time)
  redis.call('PEXPIRE', target, math.ceil((math.max(0, time - now) + lease + KEEP_S) * 1000))
end
-- Adds a member to `KEY_INDEX` or `KEYED`, and returns the highest score.
local function add_to_index(index, member, time)
  checked('ZREMRANGEBYSCORE', index, '-inf', now - lease - KEEP_S)
  checked('ZADD', index, time, member)
  local last = tonumber(checked('ZRANGE', index, -1, -1, 'WITHSCORES')[2])
  keep_until(index, last)
  return last
end
local function save()
  checked('HSET', state, 'next_start', next_start, 'interval', interval, 'moved', moved, 'run_s', run, 'lag_s', lag,
    'hurry_until', hurry, 'skipped0', skipped[0], 'skipped1', skipped[1], 'skipped2', skipped[2])
  for _, each in ipairs({state, permits}) do keep_until(each, hash == '' and now + interval or next_start) end
  if hash == '' then return end
  add_to_index(KEYED, name, add_to_index(KEY_INDEX .. name, hash, math.max(now, next_start)))
end

local function level_of(other) return tonumber(string.sub(other, #hash + 2, #hash + 2)) end
local function drop(other)
  checked('ZREM', waiting, other)
  checked('ZREM', tickets, other)
end
local function is_dead(other)
  if (tonumber(checked('ZSCORE', tickets, other)) or 0) <= now then return true end
  local task = string.match(other, '^%S* %d %S+ (.+)$') or ''
  if type(redis.pcall('ZSCORE', CANCELLED, task)) == 'string' then return true end
  local flow = string.match(task, '^0:(.+%.flow)%.%d+$')
  return flow and (not checked('ZSCORE', 'fog:flow:due', flow) or redis.pcall('HGET', 'fog:flow:' .. flow, FLOW_END))
end

-- Removes another task's entry if that task will never run. Returns whether it did.
local pruned = 0
local function prune(other)
  if other == entry or pruned >= PRUNE or not is_dead(other) then return false end
  drop(other)
  pruned = pruned + 1
  return true
end

-- Returns the entry whose turn it is, and the first entry of each level. As in the queues, the highest priority goes
-- first unless another one has been skipped too often.
local function next_entry()
  local heads, chosen, level = {}, nil, 0
  while level <= LAST_LEVEL do
    local first = first_from(hash .. ' ' .. level)
    if not first or string.match(first, '^%S*') ~= hash then break end
    if not prune(first) then
      level = level_of(first)
      heads[level] = first
      if not chosen or (skipped[level] >= MAX_SKIPS and skipped[level] > skipped[chosen]) then chosen = level end
      level = level + 1
    end
  end
  return chosen and heads[chosen], heads
end
local function call_next()
  local first = not is_full() and next_entry()
  local rank, called = string.match(first or '', '^(%d) (.*)', #hash + 2)
  if not rank then return end
  redis.call('PUBLISH', channel, string.format('{"subject":%s,"turn":[%s,%s]}', quoted(key), rank, quoted(called)))
end

local was_full = is_full()
if checked('ZREMRANGEBYSCORE', permits, '-inf', now) > 0 and was_full then moved = now end
local is_held = checked('ZSCORE', permits, holder)
