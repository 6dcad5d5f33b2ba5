-- Commits a worker's finished turns, renews its lease and claims more actors. Returns the fields of `Stepped`, or nil
-- if the worker has lost its lease.
--
-- `HostStep` describes most of the arguments. `sender_replies` has the four fields of each `Replies`.

--- @include actors/_mailboxes
--- @import fogactors.actors.store: ALONE_CRASHES, BLOCKED, CLAIM_MESSAGES, DELETE, IDEMPOTENCY_S, LEASE_S, MAYBE_LOST
--- @import fogactors.actors.store: NOT_KEPT, OVERDRAFT, SMALL_REPLY_BYTES, STEP_BYTES
--- @import fogactors.store.damage: ALL_CLASSES, CLASSES
--- @args service, worker, token:number, number:number, reports:json, types:list, slots:number, takes_suspect:boolean
--- @args former:list, pardoned:list, offers, wanted:list, sender_replies:list, publishes:boolean

local FENCE, CRASHES, PROBLEMS = P .. 'fence:' .. service, P .. 'crashes:' .. service, P .. 'problems:' .. service
local TIMERS, WAKEUPS, HELD = P .. 'timers:' .. service, P .. 'wakeups:' .. service, P .. 'held:' .. worker
local HOLDERS, NONE = P .. 'holders:' .. service, {}
local fence = tonumber(call('HGET', FENCE, worker)) or 0
if fence ~= token and fence ~= number then return false end
measure() -- This lets the script write to a full store, which could otherwise never drain.
local now, claims, claimed_bytes, grown, gaps, examined = now_ms(), {}, 0, 0, 0, 0
local has_crashes, has_problems = call('EXISTS', CRASHES) == 1, call('EXISTS', PROBLEMS) == 1 -- These save lookups.
local has_damage = call('EXISTS', CLASSES) == 1
local fires_timers = not budget.is_full and budget.spare > 0

local function crashes_of(address) return has_crashes and integer(call('HGET', CRASHES, address)) or 0 end

local function release(address)
  if not is_address(address) then return set_aside(WAKEUPS, address) end
  offer(address, crashes_of(address) >= 2 and 'suspects:' or 'ready:')
end

local function set_field(key, field, value)
  if value == DELETE then call('HDEL', key, field) elseif value ~= '' then defer('HSET', key, field, value) end
end

-- Commits a `TurnReport`, except for its tells. Fields that have their default values are nil.
local function commit(report)
  local address, done, problem = report.address, report.done or 0, report.problem or ''
  local box, name = P .. 'box:' .. address, type_of(address)
  for _, timer in ipairs(report.timers or NONE) do
    local member, delay, since = unpack(timer)
    if delay < 0 then
      call('ZREM', TIMERS, member)
    else
      call('ZADD', TIMERS, since + delay > now and since + delay or now + delay, member)
    end
  end
  for _, reply in ipairs(report.replies or NONE) do
    local id, body = unpack(reply)
    local is_large = #body > #id + SMALL_REPLY_BYTES
    if is_large and budget.idempotency_keys + key_bytes >= share_of('idempotency_keys') then body = NOT_KEPT end
    call('SET', P .. 'reply:' .. id, body, 'PX', IDEMPOTENCY_S * 1000)
    key_bytes = key_bytes + #body
  end
  set_field(P .. 'state:' .. name, string.sub(address, #name + 2), report.record or '')
  set_field(PROBLEMS, address, problem)
  has_problems = has_problems or problem ~= ''
  local has_more = call('LLEN', box) > done
  if not has_more then
    defer('UNLINK', P .. 'box:', box) -- The first key does not exist. It only groups the deletions.
  elseif done > 0 then
    call('LTRIM', box, done, '-1')
  end
  added, grown = added - (report.done_bytes or 0), grown + (report.growth or 0)
  if not report.is_released then return end
  defer('ZREM', HELD, address)
  defer('HDEL', HOLDERS, address)
  if done > 0 and crashes_of(address) > 0 then -- Any message of the lost claim may have caused the crash.
    if has_more and call('HINCRBY', CRASHES, 'probation ' .. address, -1) > 0 then
      call('HSET', CRASHES, address, 1)
    else
      call('HDEL', CRASHES, address, 'probation ' .. address)
    end
  end
  if not has_more then
    added = added - box_bytes(address)
  elseif (report.pause_ms or 0) > 0 then
    call('ZADD', WAKEUPS, now + report.pause_ms, 'paused ' .. address)
  else
    release(address)
  end
end

-- A sender's key and its channel have the same name.
local function store_replies(key, id, ttl, body)
  call('HSET', key, id, body)
  if call('PTTL', key) < tonumber(ttl) then call('PEXPIRE', key, ttl) end
  if publishes then call('PUBLISH', key, body) end
end

local function evict(evicted, has_crashed)
  for _, address in ipairs(call('ZRANGE', P .. 'held:' .. evicted, 0, -1)) do
    call('HDEL', HOLDERS, address)
    if has_crashed then
      has_crashes = true
      call('HINCRBY', CRASHES, address, 1)
      call('HSET', CRASHES, 'probation ' .. address, CLAIM_MESSAGES)
    end
    release(address)
  end
  call('UNLINK', P .. 'held:' .. evicted, P .. 'lease:' .. evicted)
  call('HDEL', FENCE, evicted)
  call('ZREM', WAKEUPS, 'worker ' .. evicted)
end

local function pop_due(key)
  local found = call('ZRANGE', key, '-inf', now, 'BYSCORE', 'LIMIT', 0, 500, 'WITHSCORES')
  if #found > 0 then call('ZREMRANGEBYRANK', key, 0, #found / 2 - 1) end
  return found
end

local function fire_timers()
  local due = pop_due(TIMERS)
  for i = 1, #due, 2 do
    local address, method, id = string.match(due[i], '^(.-)\n(.-)\n(.*)$')
    if is_address(address) then
      push(address, string.format('{"id":"%s","method":"%s","due_ms":%.0f}', id, method, due[i + 1]))
    else
      set_aside(TIMERS, due[i])
    end
  end
end

local function wake_up()
  local due = pop_due(WAKEUPS)
  for i = 1, #due, 2 do
    local kind, name = string.match(due[i], '^(%S+) (.*)$')
    if kind == 'paused' then
      release(name)
    elseif kind == 'sender' or kind == 'early' then
      append_early(service, name, kind == 'sender')
      gaps = gaps + (kind == 'sender' and 1 or 0)
    elseif kind ~= 'worker' then
      set_aside(WAKEUPS, due[i])
    elseif name ~= worker then
      local ttl = call('PTTL', P .. 'lease:' .. name)
      if ttl > 0 then call('ZADD', WAKEUPS, now + ttl, due[i]) else evict(name, true) end
    end
  end
end

local function read_record(address, name)
  local key = P .. 'state:' .. name
  local record = redis.pcall('HGET', key, string.sub(address, #name + 2))
  if type(record) == 'table' then -- The key has the wrong type, so the states are lost.
    call('SADD', CLASSES, name)
    record, has_damage = call('HGET', key, ''), true
  end
  local function is_listed(member) return redis.pcall('SISMEMBER', CLASSES, member) ~= 0 end
  return record or has_damage and (is_listed(name) or is_listed(ALL_CLASSES)) and MAYBE_LOST or ''
end

-- Adds an actor to the reply, and returns true unless its mailbox is empty.
local function read_claim(address, name)
  local crashes = crashes_of(address)
  local bodies = call('LRANGE', P .. 'box:' .. address, '0', crashes > 0 and '0' or CLAIM_MESSAGES - 1)
  if #bodies == 0 then return false end
  local record = read_record(address, name)
  claimed_bytes = claimed_bytes + #record
  for i = 1, #bodies do
    if i > 1 and claimed_bytes > STEP_BYTES then bodies[i] = nil else claimed_bytes = claimed_bytes + #bodies[i] end
  end
  claims[#claims + 1] = {address, record, has_problems and call('HGET', PROBLEMS, address) or '', crashes, bodies}
  return true
end

-- Claims an actor unless it is already held or has no messages. Senders can list an address any number of times.
local is_claimed = {}
local function take(address, name)
  local holder = call('HGET', HOLDERS, address)
  local is_held = is_claimed[address] or holder and call('ZSCORE', P .. 'held:' .. holder, address)
  if is_held or not read_claim(address, name) then return false end
  is_claimed[address] = true
  defer('ZADD', HELD, number, address)
  defer('HSET', HOLDERS, address, worker)
  return true
end

local function runs_alone() return #claims > 0 and claims[1][4] >= ALONE_CRASHES end

-- Claims an offered actor only if it is still paused and blocked, so that a stale offer cannot shorten a retry delay.
local function claim_blocked(address)
  local due = tonumber(call('ZSCORE', WAKEUPS, 'paused ' .. address))
  if not due or not string.find(call('HGET', PROBLEMS, address) or '', BLOCKED, 1, true) then return end
  if crashes_of(address) >= 2 and (#claims > 0 or not takes_suspect) then return end
  call('ZREM', WAKEUPS, 'paused ' .. address)
  if take(address, type_of(address)) then claims[#claims][6] = math.min(math.max(0, due - now), 2 ^ 31) end
end

local has_more = false -- Whether the next step should follow immediately.

-- Takes one actor of each type in turn, so that a busy type cannot starve the others. Stops at `limit` claims.
local function claim(list, limit)
  local waiting, taken, open, i = {}, {}, {unpack(types)}, number
  while #open > 0 and #claims < limit and claimed_bytes <= STEP_BYTES do
    i = i % #open + 1
    local name = open[i]
    waiting[name] = waiting[name] or call('LRANGE', P .. list .. name, 0, limit - 1)
    local position = (taken[name] or 0) + 1
    local address = waiting[name][position]
    if not address then
      has_more = has_more or position > limit -- The page had entries that could not be claimed.
      table.remove(open, i)
    elseif is_address(address) and type_of(address) == name then
      taken[name] = position
      take(address, name)
    else
      taken[name] = position
      set_aside(P .. list .. name, address)
      if is_address(address) then offer(address, 'ready:') end
    end
  end
  for name, count in pairs(taken) do call('LTRIM', P .. list .. name, count, -1) end
end

if fence == number then -- The reply to this step was lost, so repeat the reply without changing anything.
  for _, address in ipairs(call('ZRANGE', HELD, number, number, 'BYSCORE')) do
    if is_address(address) then read_claim(address, type_of(address)) end
  end
else
  call('HDEL', FENCE, worker) -- Scripts have no rollback. If this one fails, the worker must not repeat its commit.
  -- Push before trimming. Otherwise, a message to an actor that is still held could make it ready.
  for _, report in ipairs(reports) do
    for _, tell in ipairs(report.tells or NONE) do push(tell[1], tell[2]) end
  end
  for _, report in ipairs(reports) do commit(report) end
  flush()
  for i = 1, #sender_replies, 4 do store_replies(unpack(sender_replies, i, i + 3)) end
  if grown ~= 0 then charge('actor_states', grown) end
  for _, address in ipairs(pardoned) do
    if crashes_of(address) > 0 and call('HINCRBY', CRASHES, address, -1) == 0 then
      call('HDEL', CRASHES, address, 'probation ' .. address)
    end
  end
  for _, each in ipairs(former) do evict(each, false) end
  if fires_timers then fire_timers() end
  flush()
  if takes_suspect then claim('suspects:', 1) end -- A pardoned suspect stays in this list without a crash count.
  while examined < #wanted and claimed_bytes <= STEP_BYTES / 2 and not runs_alone() do
    examined = examined + 1
    claim_blocked(wanted[examined])
  end
  if not runs_alone() then claim('ready:', slots) end
  if offers ~= '' then call('PUBLISH', P .. 'wake:' .. service, offers) end
  -- This comes after the claims, so that all workers compete for a resumed actor.
  wake_up()
  flush()
end
local wait = (has_more or claimed_bytes > STEP_BYTES) and 0 or 2 ^ 31
for _, key in ipairs({WAKEUPS, fires_timers and TIMERS or nil}) do
  wait = math.min(wait, (tonumber(call('ZRANGE', key, 0, 0, 'WITHSCORES')[2]) or math.huge) - now)
end
if call('EXISTS', HELD) == 1 then
  call('HSET', FENCE, worker, number)
  call('SET', P .. 'lease:' .. worker, '', 'PX', LEASE_S * 1000)
  call('ZADD', WAKEUPS, 'NX', now + LEASE_S * 1000, 'worker ' .. worker)
else -- An idle worker has no lease, so its steps write nothing to disk.
  if token > 0 then evict(worker, false) end
  number = 0
end
finish()
local spare, overdraft = math.floor(budget.spare) - added - grown, math.floor(OVERDRAFT * budget.available)
local accepts_state = not budget.is_full and has_room('actor_states')
local flags = {accepts_state and 1 or 0, fires_timers and 1 or 0, budget.is_full and 1 or 0}
return {number, claims, math.max(0, wait), gaps, examined, spare, overdraft, flags}
