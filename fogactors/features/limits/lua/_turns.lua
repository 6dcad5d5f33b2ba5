-- Functions that decide which task is claimed next.

--- @include limits/_claim
--- @import fogactors.features.limits.store: CATCH_UP_S, EXTRA_KEYS, KEY_STATES, LISTS, READY, RESERVED_S, TASKS
--- @import fogactors.wire.messages: GUARANTEE_EVERY

-- A priority that has been skipped too often goes first, as in the executor.
local function rank(state, head)
  local skipped = state.skipped[tostring(head.level)] or 0
  return skipped >= GUARANTEE_EVERY - 1 and -skipped or head.level
end

-- Returns the time until which a member of the rotation waits for the workers of another queue. Its score stays the
-- same if that queue has no free worker, so such a queue delays the member only once.
local function reserved_for(queue, member)
  return (tonumber(call('ZSCORE', READY .. queue, member)) or 0) + RESERVED_S
end

-- Returns the time until which the last permit is reserved for a key's task in another queue.
local function reserved_until(key, head, heads)
  local state, limit = load_key(key)
  local latest = 0
  for queue, other in pairs(heads) do
    local is_older = other.level == head.level and other.position < head.position
    if is_older and not limit.is_fair and own_quota(key).at_once == 1 then
      -- A task that will never run must not block the key if it has no worker.
      local task = load(TASKS, other.id, 'key') or corrupt(TASKS)
      latest = math.max(latest, (task.expires or math.huge) + RESERVED_S)
    elseif is_older or rank(state, other) < rank(state, head) then
      latest = math.max(latest, reserved_for(queue, limit.is_fair and gate_of(limit_name_of(key)) or key))
    end
  end
  return latest
end

local function count_skips(state, head, heads)
  local skipped = {}
  for _, other in pairs(heads) do
    local level = tostring(other.level)
    if other.level ~= head.level then skipped[level] = (state.skipped[level] or 0) + 1 end
  end
  state.skipped = skipped
end

-- Returns whether a claim at the time `turn` would exhaust a quota.
local function is_last(quota, turn)
  return (quota.usage.running or 0) + 1 == quota.at_once or turn + quota.interval > horizon
end

local function has_state(key) return states[key] or call('HGET', KEY_STATES, key) end

-- Claims the next task of a key if its quotas allow. Returns the time at which the key is next due, or infinity.
local function serve(key, queue, request)
  if not has_state(key) then return math.huge end
  local state, limit = load_key(key)
  local due = state.queues[queue] and key_due(key) or math.huge
  if due > horizon then return due end

  local heads = {}
  for each in pairs(state.queues) do heads[each] = head_of(key, each, call) or corrupt(LISTS) end
  local head = heads[queue]
  local task = load(TASKS, head.id, 'key') or corrupt(TASKS)
  local quotas = quotas_of(key)
  for _, quota in ipairs(quotas) do
    -- A task with payloads starts after its download, so `pace` records its start.
    local start = not task.has_payloads and quota.usage.start
    due = math.max(due, quota_due(quota), next_after(start, quota.interval))
  end
  local turn = now - due < CATCH_UP_S and due or now
  if is_last(quotas[1], turn) or is_last(quotas[2], turn) then due = math.max(due, reserved_until(key, head, heads)) end
  if due > horizon then return due end

  if not update_list('ZREM', task) then corrupt(TASKS) end
  count_skips(state, head, heads)
  for _, quota in ipairs(quotas) do
    local usage = quota.usage
    usage.running = (usage.running or 0) + 1
    usage.turn = turn
    if not task.has_payloads then usage.start = turn end
  end
  if limit.is_fair then -- A key that has fallen behind can catch up by one round.
    limit.round = math.max(limit.round or 0, state.round)
    state.round = math.max(state.round, limit.round - 1) + 1 / weight_of(key)
  end
  issue(task, key, turn, request)
  schedule(key, not limit.is_fair and queue)
  return state.queues[queue] and key_due(key) or math.huge
end

-- Gives a key its turn, and the turns of its weight and of its claims that did not start. Stops at `wanted` claims.
-- Returns the time at which the key is next due, or false if it keeps its place because it has not had its turn yet.
local function take_turn(key, queue, request, wanted)
  while #claims < wanted do
    local before = #claims
    local due = serve(key, queue, request)
    if #claims == before then return due end
    local state = states[key]
    local is_over = not state.unused_turns
    add_count(state, 'unused_turns', is_over and weight_of(key) - 1 or -1)
    if is_over or due > horizon then return due end
  end
  return false
end

-- Returns the key whose turn is next among a fair limit's keys in a queue, and the round of that turn.
local function next_key(name, queue)
  local first = call('ZRANGE', turns_of(name, queue), 0, 0, 'WITHSCORES')
  return first[1], tonumber(first[2]) or math.huge
end

-- Claims the next task of a fair limit. Returns the time at which the limit is next due, or infinity.
local function serve_gate(gate, queue, request)
  local name = limit_name_of(gate)
  local limit = load_limit(name)
  local key, round = next_key(name, queue)
  if not key or not limit.is_fair then return math.huge end
  local state = has_state(key) and load_key(key)
  local own_due = math.huge
  if state and state.queues[queue] then
    own_due = math.max(key_due(key), next_after(state.start, own_quota(key).interval))
  end
  if own_due > horizon then -- The key must not delay the others.
    call('ZREM', turns_of(name, queue), key)
    if own_due < math.huge then enqueue(READY, queue, key, key, own_due) end
    return now
  end
  state.round = round

  local quota = shared_quota(limit)
  local due = quota_due(quota)
  if due <= horizon and is_last(quota, now) then
    for other in pairs(limit.queues) do
      if other ~= queue and select(2, next_key(name, other)) < round then
        due = math.max(due, reserved_for(other, gate))
      end
    end
  end
  if due > horizon then return due end

  local before = #claims
  due = serve(key, queue, request)
  if #claims > before then return quota_due(quota) end
  return due
end

-- Lets a key that is due wait for its turn if its limit is fair. Returns whether it has left the rotation.
local function leave_rotation(key, queue)
  local name = limit_name_of(key)
  if key == gate_of(name) or not load_limit(name).is_fair then return false end
  call('ZREM', READY .. queue, key)
  if has_state(key) then schedule(key) end
  return true
end

-- Returns the members of a queue's rotation that are due, the score of each, and the highest score.
local function due_members(queue, count)
  local page = call('ZRANGE', READY .. queue, '-inf', horizon, 'BYSCORE', 'LIMIT', 0, count + EXTRA_KEYS, 'WITHSCORES')
  local members, scores = {}, {}
  for i = 1, #page, 2 do
    local member = page[i]
    if guarded(limit_prefix_of(member), leave_rotation, member, queue) then member = gate_of(limit_name_of(member)) end
    if not scores[member] then members[#members + 1] = member end
    scores[member] = scores[member] or tonumber(page[i + 1])
  end
  return members, scores, tonumber(page[#page]) or 0
end

-- Claims up to `count` tasks from a queue. Its keys and fair limits take turns, in the order in which they became due.
local function claim(queue, count, request)
  local rotation, old_scores, last_score = due_members(queue, count)
  local back, wanted, scores = math.max(now, last_score), #claims + count, {}
  for index, member in ipairs(rotation) do
    if #claims == wanted or index > 2 * (count + EXTRA_KEYS) then break end
    local turn = string.sub(member, -1) == '*' and serve_gate or take_turn
    local before = #claims
    local due = guarded(limit_prefix_of(member), turn, member, queue, request, wanted)
    if #claims > before and states[member] then states[member].left_at = scores[member] or old_scores[member] end
    if due == false then break end
    scores[member] = due or math.huge
    if scores[member] <= horizon then
      back = back + STEP
      scores[member] = back
      rotation[#rotation + 1] = member
    end
  end
  for member, score in pairs(scores) do
    if score == math.huge then call('ZREM', READY .. queue, member) else call('ZADD', READY .. queue, score, member) end
  end
end
