"""The mailboxes, states and timers of durable actors.

An actor's *address* is `<service>/<class>/<key>`, and its *type* is `<service>/<class>`. An actor that has messages is
in exactly one of four states: ready, suspect (involved in two crashes), paused, or held by a worker. A message stays in
its mailbox until its turn commits. Senders append with `post`, and workers do everything else with `step`.

| Key, after `fog:actor:` | Type | Content |
|---|---|---|
| `box:<address>` | list | The unhandled messages |
| `state:<type>` | hash | The record (state and timers) of each key |
| `ready:<type>` | list | The addresses that workers may claim |
| `suspects:<type>` | list | The addresses that were held in two crashes. A worker claims only one at a time |
| `types` | set | The types that have ever received a message |
| `timers:<service>` | sorted set | The timers, named `<address>\\n<method>\\n<id>` and scored by due time |
| `wakeups:<service>` | sorted set | When to resume `paused <address>`, check `worker <id>` or release batches |
| `problems:<service>` | hash | The reason why each address was last paused |
| `crashes:<service>` | hash | The crash count of each address, and the turns left in its `probation <address>` |
| `fence:<service>` | hash | The fencing token of each worker that holds actors |
| `holders:<service>` | hash | The worker that holds each address |
| `held:<worker>` | sorted set | The addresses that a worker holds, scored by the step that claimed them |
| `lease:<worker>` | string | A key that expires if the worker stops renewing it |
| `sender:<id>` | hash | The number of a sender's `last` batch, and any `skipped` numbers |
| `early:<id>` | sorted set | A sender's batches that have overtaken an earlier one in the broker |
| `replies:<id>` | hash | The replies that a sender has not acknowledged, with one field for each step |
| `reply:<id>` | string | The reply to a message that has an idempotency key. It is empty until the turn commits |

Fencing tokens are described in Martin Kleppmann's "How to do distributed locking" (2016). Times are in milliseconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, starmap
from typing import Final, Literal, NamedTuple

from msgspec import Struct, json

from fogactors.errors import LeaseLost
from fogactors.store.budget import BUDGET, KEY_BYTES
from fogactors.store.damage import ALL_CLASSES, CLASSES
from fogactors.store.transport import BlockingTransport, LuaScript, Operations, transient

PREFIX: Final = "fog:actor:"
_LEASE: Final = transient(f"{PREFIX}lease:")

LEASE_S: Final = 5
CLAIM_MESSAGES: Final = 100
"""The maximum number of messages that a worker receives when it claims an actor."""
STEP_BYTES: Final = 1 << 20
"""The size at which a step stops claiming actors, and at which a worker stops adding turns to its next commit."""
MAX_CRASHES: Final = 4
"""The number of crashes after which an actor's first message fails permanently."""
ALONE_CRASHES: Final = MAX_CRASHES - 1
"""The crash count at which a suspect starts to run alone, so that it is not blamed for another actor's crash."""
MAILBOX_LIMIT: Final = 10_000
MAILBOX_SHARE: Final = 0.02
"""The size limit of one mailbox, as a fraction of the available memory.

The limit applies only while all mailboxes together use more than half of their share of the memory.
"""
IDEMPOTENCY_S: Final = 86_400
SENDER_S: Final = 7 * 86_400
"""The store's retention period for the number of a sender's last batch, in seconds."""
GAP_S: Final = 600
"""The timeout in seconds for a sender's previous batch to arrive. It may have been purged from the broker."""
EARLY_BATCHES: Final = 100
"""The maximum number of batches that one request appends after their predecessor has arrived."""
MAX_SKIPPED_BYTES: Final = 16_000
"""The size limit for a sender's skipped numbers, which fits about a thousand ranges. The oldest ones are forgotten."""
OVERDRAFT: Final = 0.1
"""The share of the available memory by which messages between actors may exceed the budget to let a backlog drain."""
RECORD_BYTES: Final = 60
"""The approximate memory that Redis needs for a record, in addition to its key and value."""
OUTBOX: Final = "$outbox."
"""The key prefix of the mailboxes in which tasks, events and dead letters wait for the broker.

They are mailboxes like any other, so they commit with the turn. This is the transactional outbox pattern.
"""
DELETE: Final = "-"
"""The value of `Report.record` or `Report.problem` that deletes the stored value."""
MAYBE_LOST: Final = "?"
"""The value of `Claim.record` if the actor has no record, but may have lost it. See `fogactors.store.damage`."""
BLOCKED: Final = '"waited_s":'
"""A substring that occurs in an encoded `Problem` only if the actor is blocked, rather than waiting for a retry."""
NOT_KEPT: Final = "-"
"""The placeholder that replaces a large reply when idempotency keys have reached their share of the memory."""
SMALL_REPLY_BYTES: Final = 256
"""The maximum size of a reply that is always kept, in bytes, excluding its ID.

Removing the handled message from the mailbox frees about as much memory as such a reply uses.
"""

MAILBOXES: Final = f"""{BUDGET}
local call, P = checked, '{PREFIX}'
local added, woken = 0, {{}} -- The change in the size of all mailboxes, and the lists whose workers must be notified.
local key_bytes = 0 -- The size of the new idempotency keys and their replies.

local function type_of(address) return string.match(address, '^[^/]*/[^/]*') end

local UTF8 = {{
  '[\\194-\\223]_', '\\224[\\160-\\191]_', '[\\225-\\236\\238\\239]__', '\\237[\\128-\\159]_',
  '\\240[\\144-\\191]__', '[\\241-\\243]___', '\\244[\\128-\\143]__',
}}

-- Returns whether text is a well-formed address, in valid UTF-8.
local function is_address(text)
  if type(text) ~= 'string' or #text > 2000 or not string.find(text, '^[^/%c]+/[^/%c]+/%C+$') then return false end
  for _, sequence in ipairs(UTF8) do
    if not string.find(text, '[\\128-\\255]') then return true end
    text = string.gsub(text, string.gsub(sequence, '_', '[\\128-\\191]'), 'x')
  end
  return not string.find(text, '[\\128-\\255]')
end

-- Each `redis.call` has a high fixed cost, so writes to the same key are collected and sent as one command.
local deferred, deferred_keys = {{}}, {{}}

-- Adds one or two arguments to a key's deferred command, and returns whether that command is new.
-- All writes to a key between two flushes must use the same command.
local function defer(command, key, first, second)
  local values, is_new = deferred[key], not deferred[key]
  if is_new then
    values = {{command = command}}
    deferred[key], deferred_keys[#deferred_keys + 1] = values, key
  end
  values[#values + 1] = first
  values[#values + 1] = second
  return is_new
end

local function flush()
  for _, key in ipairs(deferred_keys) do
    local values = deferred[key]
    for i = 1, #values, 1000 do call(values.command, key, unpack(values, i, math.min(i + 999, #values))) end
  end
  deferred, deferred_keys = {{}}, {{}}
end

local function offer(address, list)
  local key = P .. list .. type_of(address)
  if defer('RPUSH', key, address) and call('LLEN', key) == 0 then
    woken[key] = string.match(address, '^[^/]*')
    call('SADD', P .. 'types', type_of(address))
  end
end

local function box_bytes(address) return 2 * ({KEY_BYTES} + #address) end

local function push(address, body)
  added = added + #body
  if call('RPUSH', P .. 'box:' .. address, body) > 1 then return end
  added = added + box_bytes(address)
  offer(address, 'ready:')
end

local function last_of(sender) return integer(call('HGET', P .. 'sender:' .. sender, 'last')) or 0 end

-- A sender's `skipped` field lists the ranges of numbers that have not arrived, each as `<first>-<last>`.
local function range(first, last) return first <= last and string.format('%.0f-%.0f ', first, last) or '' end

local function set_skipped(key, ranges)
  if ranges == '' then return call('HDEL', key, 'skipped') end
  if #ranges > {MAX_SKIPPED_BYTES} then ranges = string.match(ranges, ' (.*)', -{MAX_SKIPPED_BYTES}) or '' end
  call('HSET', key, 'skipped', ranges)
end

-- Removes a number from the skipped ones, and returns whether it was among them.
local function take_skipped(key, number)
  local was_skipped = false
  local ranges = string.gsub(call('HGET', key, 'skipped') or '', '(%d+)%-(%d+) ', function(first, last)
    if number < tonumber(first) or number > tonumber(last) then return end
    was_skipped = true
    return range(tonumber(first), number - 1) .. range(number + 1, tonumber(last))
  end)
  if was_skipped then set_skipped(key, ranges) end
  return was_skipped
end

-- Appends a batch, unless it has been appended before. Returns how many of its idempotency keys were already in use.
local function append(sender, number, items)
  local key, duplicates = P .. 'sender:' .. sender, 0
  if number > last_of(sender) then
    call('HSET', key, 'last', number)
  elseif not take_skipped(key, number) then
    return 0
  end
  call('PEXPIRE', key, {SENDER_S * 1000})
  for _, item in ipairs(items) do
    local address, body, once = unpack(item)
    if once == '' or call('SET', P .. 'reply:' .. once, '', 'NX', 'PX', {IDEMPOTENCY_S * 1000}) then
      push(address, body)
      if once ~= '' then key_bytes = key_bytes + #once + {KEY_BYTES} end
    else
      duplicates = duplicates + 1
    end
  end
  return duplicates
end

local function is_item(item)
  return type(item) == 'table' and is_address(item[1]) and type(item[2]) == 'string' and type(item[3]) == 'string'
end

-- Returns the number, the predecessor and the items of a stored batch, or nothing if it is corrupt.
local function decode_batch(text)
  local is_json, batch = pcall(cjson.decode, text)
  if not is_json or type(batch) ~= 'table' then return end
  local _, number, after, items = unpack(batch, 1, 4)
  if type(number) ~= 'number' or type(after) ~= 'number' or type(items) ~= 'table' then return end
  for _, item in ipairs(items) do
    if not is_item(item) then return end
  end
  return number, after, items
end

-- Appends a sender's early batches whose predecessors have arrived. With `force`, it skips over missing batches.
-- A request appends a limited number of these batches, and leaves the rest to a wakeup.
local early_left = {EARLY_BATCHES}
local function append_early(service, sender, force)
  local key, wakeups = P .. 'early:' .. sender, P .. 'wakeups:' .. service
  while early_left > 0 do
    local batch = call('ZRANGE', key, 0, 0)[1]
    if not batch then return call('ZREM', wakeups, 'sender ' .. sender) end
    local last, number, after, items = last_of(sender), decode_batch(batch)
    if not number then
      set_aside(key, batch)
    elseif after <= last then
      append(sender, number, items)
    elseif force then
      -- Remember the skipped numbers, so that these batches are not mistaken for duplicates if they do arrive.
      local sender_key = P .. 'sender:' .. sender
      set_skipped(sender_key, (call('HGET', sender_key, 'skipped') or '') .. range(last + 1, after))
      append(sender, number, items)
    else
      return call('ZADD', wakeups, 'NX', now_ms() + {GAP_S * 1000}, 'sender ' .. sender)
    end
    call('ZREM', key, batch)
    added, early_left = added - #batch, early_left - 1
  end
  call('ZADD', wakeups, 0, (force and 'sender ' or 'early ') .. sender)
  woken[wakeups] = service
end

local function finish()
  flush()
  if added ~= 0 then charge('actor_messages', added) end
  if key_bytes > 0 then charge('idempotency_keys', key_bytes, {IDEMPOTENCY_S * 1000}) end
  for key, service in pairs(woken) do
    if key == P .. 'wakeups:' .. service or call('LLEN', key) > 0 then call('PUBLISH', P .. 'wake:' .. service, '') end
  end
end
"""
"""Lua code for every script that appends to mailboxes. The script must call `finish` at the end."""

_POST: Final = LuaScript(f"""{MAILBOXES}
local sender, number, after, items = unpack(cjson.decode(ARGV[1]))
measure() -- This must precede the first write.
if #ARGV > 1 then call('HDEL', P .. 'replies:' .. sender, unpack(ARGV, 2)) end
local last = last_of(sender)
if number <= last then return {{'stored'}} end
if after > last then return {{'early'}} end
if not budget.is_full and not has_room('idempotency_keys') then
  local new = {{'keys_full'}}
  for _, item in ipairs(items) do
    if item[3] ~= '' and not call('MGET', P .. 'reply:' .. item[3])[1] then new[#new + 1] = item[3] end
  end
  if #new > 1 then return new end
end
local rejected = rejection('actor_messages')
if rejected then return rejected end
local full, is_low = {{'full'}}, budget.actor_messages > share_of('actor_messages') / 2
for _, item in ipairs(items) do
  local length = call('LLEN', P .. 'box:' .. item[1])
  -- Estimate the mailbox's size from the new message, because a counter would add two writes to every message.
  local is_large = is_low and length * #item[2] > {MAILBOX_SHARE} * budget.available
  if is_large or length >= {MAILBOX_LIMIT} then full[#full + 1] = item[1] end
end
if #full > 1 then return full end
local duplicates = append(sender, number, items)
finish()
return {{duplicates > 0 and 'duplicates' or 'stored'}}
""")

_POST_QUEUED: Final = LuaScript(f"""{MAILBOXES}
local rejected = rejection('actor_messages')
if rejected then return rejected end
local sender, number, after, items = unpack(cjson.decode(ARGV[2]))
if after <= last_of(sender) then
  append(sender, number, items)
elseif call('ZADD', P .. 'early:' .. sender, number, ARGV[2]) == 1 then
  added = added + #ARGV[2]
end
append_early(ARGV[1], sender)
finish()
""")

_READ_REPLIES: Final = LuaScript("""
if #ARGV > 1 then redis.call('HDEL', unpack(ARGV)) end
local words, bodies = redis.call('HGETALL', ARGV[1]), {}
for i = 2, #words, 2 do bodies[i / 2] = words[i] end
table.sort(bodies)
return bodies
""")

STEP: Final = LuaScript(f"""{MAILBOXES}
local service, me, token, number, reports, types, slots, takes_suspect, former, pardoned, offers, wanted =
  unpack(cjson.decode(ARGV[1]))
local FENCE, CRASHES, PROBLEMS = P .. 'fence:' .. service, P .. 'crashes:' .. service, P .. 'problems:' .. service
local TIMERS, WAKEUPS, HELD = P .. 'timers:' .. service, P .. 'wakeups:' .. service, P .. 'held:' .. me
local HOLDERS = P .. 'holders:' .. service
local fence = tonumber(call('HGET', FENCE, me)) or 0
if fence ~= token and fence ~= number then return false end
measure() -- This lets the script write to a full store, which could otherwise never drain.
local now, claims, claimed_bytes, grown, gaps, checked = now_ms(), {{}}, 0, 0, 0, 0
local has_crashes, has_problems = call('EXISTS', CRASHES) == 1, call('EXISTS', PROBLEMS) == 1 -- These save lookups.
local has_damage = call('EXISTS', '{CLASSES}') == 1
local fires_timers = not budget.is_full and budget.spare > 0

local function crashes_of(address) return has_crashes and integer(call('HGET', CRASHES, address)) or 0 end

local function release(address)
  if not is_address(address) then return set_aside(WAKEUPS, address) end
  offer(address, crashes_of(address) >= 2 and 'suspects:' or 'ready:')
end

local function set_field(key, field, value)
  if value == '{DELETE}' then call('HDEL', key, field) elseif value ~= '' then defer('HSET', key, field, value) end
end

local function commit(address, done, done_bytes, record, growth, _, timers, replies, problem, is_released, pause)
  local box, name = P .. 'box:' .. address, type_of(address)
  for i = 1, #timers do
    local member, delay, since = unpack(timers[i])
    if delay < 0 then
      call('ZREM', TIMERS, member)
    else
      call('ZADD', TIMERS, since + delay > now and since + delay or now + delay, member)
    end
  end
  for i = 1, #replies do
    local id, body = unpack(replies[i])
    local is_large = #body > #id + {SMALL_REPLY_BYTES}
    if is_large and budget.idempotency_keys + key_bytes >= share_of('idempotency_keys') then body = '{NOT_KEPT}' end
    call('SET', P .. 'reply:' .. id, body, 'PX', {IDEMPOTENCY_S * 1000})
    key_bytes = key_bytes + #body
  end
  set_field(P .. 'state:' .. name, string.sub(address, #name + 2), record)
  set_field(PROBLEMS, address, problem)
  has_problems = has_problems or problem ~= ''
  local has_more = call('LLEN', box) > done
  if not has_more then
    defer('UNLINK', P .. 'box:', box) -- The first key does not exist. It only groups the deletions.
  elseif done > 0 then
    call('LTRIM', box, done, '-1')
  end
  added, grown = added - done_bytes, grown + growth
  if not is_released then return end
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
  elseif pause > 0 then
    call('ZADD', WAKEUPS, now + pause, 'paused ' .. address)
  else
    release(address)
  end
end

-- A sender's key and its channel have the same name.
local function store_replies(key, id, ttl, body)
  call('HSET', key, id, body)
  if call('PTTL', key) < tonumber(ttl) then call('PEXPIRE', key, ttl) end
  if ARGV[2] == 'publish' then call('PUBLISH', key, body) end
end

local function evict(worker, has_crashed)
  for _, address in ipairs(call('ZRANGE', P .. 'held:' .. worker, 0, -1)) do
    call('HDEL', HOLDERS, address)
    if has_crashed then
      has_crashes = true
      call('HINCRBY', CRASHES, address, 1)
      call('HSET', CRASHES, 'probation ' .. address, {CLAIM_MESSAGES})
    end
    release(address)
  end
  call('UNLINK', P .. 'held:' .. worker, P .. 'lease:' .. worker)
  call('HDEL', FENCE, worker)
  call('ZREM', WAKEUPS, 'worker ' .. worker)
end

local function pop_due(key)
  local found = call('ZRANGE', key, '-inf', now, 'BYSCORE', 'LIMIT', 0, 500, 'WITHSCORES')
  if #found > 0 then call('ZREMRANGEBYRANK', key, 0, #found / 2 - 1) end
  return found
end

local function fire_timers()
  local due = pop_due(TIMERS)
  for i = 1, #due, 2 do
    local address, method, id = string.match(due[i], '^(.-)\\n(.-)\\n(.*)$')
    if is_address(address) then
      push(address, string.format('{{"id":"%s","method":"%s","due_ms":%.0f}}', id, method, due[i + 1]))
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
    elseif name ~= me then
      local ttl = call('PTTL', P .. 'lease:' .. name)
      if ttl > 0 then call('ZADD', WAKEUPS, now + ttl, due[i]) else evict(name, true) end
    end
  end
end

local function read_record(address, name)
  local key = P .. 'state:' .. name
  local record = redis.pcall('HGET', key, string.sub(address, #name + 2))
  if type(record) == 'table' then -- The key has the wrong type, so the states are lost.
    call('SADD', '{CLASSES}', name)
    record, has_damage = call('HGET', key, ''), true
  end
  local function is_listed(member) return redis.pcall('SISMEMBER', '{CLASSES}', member) ~= 0 end
  return record or has_damage and (is_listed(name) or is_listed('{ALL_CLASSES}')) and '{MAYBE_LOST}' or ''
end

-- Adds an actor to the reply, and returns true unless its mailbox is empty.
local function read_claim(address, name)
  local crashes = crashes_of(address)
  local bodies = call('LRANGE', P .. 'box:' .. address, '0', crashes > 0 and '0' or '{CLAIM_MESSAGES - 1}')
  if #bodies == 0 then return false end
  local record = read_record(address, name)
  claimed_bytes = claimed_bytes + #record
  for i = 1, #bodies do
    if i > 1 and claimed_bytes > {STEP_BYTES} then bodies[i] = nil else claimed_bytes = claimed_bytes + #bodies[i] end
  end
  claims[#claims + 1] = {{address, record, has_problems and call('HGET', PROBLEMS, address) or '', crashes, bodies}}
  return true
end

-- Claims an actor unless it is already held or has no messages. Senders can list an address any number of times.
local is_claimed = {{}}
local function take(address, name)
  local holder = call('HGET', HOLDERS, address)
  local is_held = is_claimed[address] or holder and call('ZSCORE', P .. 'held:' .. holder, address)
  if is_held or not read_claim(address, name) then return false end
  is_claimed[address] = true
  defer('ZADD', HELD, number, address)
  defer('HSET', HOLDERS, address, me)
  return true
end

local function runs_alone() return #claims > 0 and claims[1][4] >= {ALONE_CRASHES} end

-- Claims an offered actor only if it is still paused and blocked, so that a stale offer cannot shorten a retry delay.
local function claim_blocked(address)
  local due = tonumber(call('ZSCORE', WAKEUPS, 'paused ' .. address))
  if not due or not string.find(call('HGET', PROBLEMS, address) or '', '{BLOCKED}', 1, true) then return end
  if crashes_of(address) >= 2 and (#claims > 0 or not takes_suspect) then return end
  call('ZREM', WAKEUPS, 'paused ' .. address)
  if take(address, type_of(address)) then claims[#claims][6] = math.min(math.max(0, due - now), 2 ^ 31) end
end

local has_more = false -- Whether the next step should follow immediately.

-- Takes one actor of each type in turn, so that a busy type cannot starve the others. Stops at `limit` claims.
local function claim(list, limit)
  local waiting, taken, open, i = {{}}, {{}}, {{unpack(types)}}, number
  while #open > 0 and #claims < limit and claimed_bytes <= {STEP_BYTES} do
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
  call('HDEL', FENCE, me) -- Scripts have no rollback. If this one fails, the worker must not repeat its commit.
  -- Push before trimming. Otherwise, a message to an actor that is still held could make it ready.
  for _, report in ipairs(reports) do
    for _, tell in ipairs(report[6]) do push(tell[1], tell[2]) end
  end
  for _, report in ipairs(reports) do commit(unpack(report)) end
  flush()
  for i = 3, #ARGV, 4 do store_replies(unpack(ARGV, i, i + 3)) end
  if grown ~= 0 then charge('actor_states', grown) end
  for _, address in ipairs(pardoned) do
    if crashes_of(address) > 0 and call('HINCRBY', CRASHES, address, -1) == 0 then
      call('HDEL', CRASHES, address, 'probation ' .. address)
    end
  end
  for _, worker in ipairs(former) do evict(worker, false) end
  if fires_timers then fire_timers() end
  flush()
  if takes_suspect then claim('suspects:', 1) end -- A pardoned suspect stays in this list without a crash count.
  while checked < #wanted and claimed_bytes <= {STEP_BYTES // 2} and not runs_alone() do
    checked = checked + 1
    claim_blocked(wanted[checked])
  end
  if not runs_alone() then claim('ready:', slots) end
  if offers ~= '' then call('PUBLISH', P .. 'wake:' .. service, offers) end
  -- This comes after the claims, so that all workers compete for a resumed actor.
  wake_up()
  flush()
end
local wait = (has_more or claimed_bytes > {STEP_BYTES}) and 0 or 2 ^ 31
for _, key in ipairs({{WAKEUPS, fires_timers and TIMERS or nil}}) do
  wait = math.min(wait, (tonumber(call('ZRANGE', key, 0, 0, 'WITHSCORES')[2]) or math.huge) - now)
end
if call('EXISTS', HELD) == 1 then
  call('HSET', FENCE, me, number)
  call('SET', P .. 'lease:' .. me, '', 'PX', {LEASE_S * 1000})
  call('ZADD', WAKEUPS, 'NX', now + {LEASE_S * 1000}, 'worker ' .. me)
else -- An idle worker has no lease, so its steps write nothing to disk.
  if token > 0 then evict(me, false) end
  number = 0
end
finish()
local spare, overdraft = math.floor(budget.spare) - added - grown, math.floor({OVERDRAFT} * budget.available)
local accepts_state = not budget.is_full and has_room('actor_states')
local flags = {{accepts_state and 1 or 0, fires_timers and 1 or 0, budget.is_full and 1 or 0}}
return {{number, claims, math.max(0, wait), gaps, checked, spare, overdraft, flags}}
""")


def wake_channel(service: str) -> str:
    """Return the channel that notifies a service's workers of ready actors and of offers (see `Step.offers`)."""
    return f"{PREFIX}wake:{service}"


def reply_channel(sender: str) -> str:
    """Return the channel that carries a sender's replies. The key that stores them has the same name."""
    return f"{PREFIX}replies:{sender}"


def is_outbox(address: str) -> bool:
    """Return whether an address belongs to an outbox."""
    return address.split("/", 2)[-1].startswith(OUTBOX)


def timer_name(address: str, method: str, timer_id: str) -> str:
    """Return the name of a timer in its service's sorted set."""
    return f"{address}\n{method}\n{timer_id}"


def record_bytes(address: str, record: bytes, timers: int) -> int:
    """Estimate the memory that an actor's record and its timers use in the store, in bytes."""
    if not record:
        return 0
    return RECORD_BYTES + len(address.split("/", 2)[2]) + len(record) + timers * (KEY_BYTES + len(address))


class Batch(Struct, array_like=True):
    """Messages from one sender. The store appends a batch only once, and only after the batch numbered `after`.

    Attributes:
        items: The address, the body and the reply ID of each message. The ID is empty without an idempotency key.
    """

    sender: str
    number: int
    after: int
    items: list[tuple[str, str, str]]


class Posted(NamedTuple):
    """The outcome of `ActorStore.post`.

    Attributes:
        status: `stored` if the batch was appended, or `duplicates` if it was appended without the messages whose
            idempotency keys were in use. Nothing was appended if the status is `full`, `keys_full` or `early` (the
            previous batch has not arrived).
        full: The addresses whose mailboxes are full, or the new idempotency keys if the status is `keys_full`.
    """

    status: Literal["stored", "duplicates", "early", "full", "keys_full"]
    full: frozenset[str]


class Report(Struct, array_like=True):
    """The combined effects of one actor's finished turns.

    Attributes:
        done, done_bytes: The number and total size of the messages to remove from the mailbox.
        record, problem: The new value, `DELETE`, or an empty string to keep the stored value.
        growth: The change in the memory that the record and its timers use, in bytes.
        tells: The address and the body of each message to append.
        timers: The name, the delay (negative to cancel) and the start time of each timer. If the timer would already
            be due, the delay starts now instead.
        replies: The ID and the body of each reply to a message that has an idempotency key.
        is_released: Whether the worker stops holding the actor. It must do so when it has handled all claimed messages.
        pause_ms: How long a released actor must wait before it is claimed again.
    """

    address: str
    done: int = 0
    done_bytes: int = 0
    record: str = ""
    growth: int = 0
    tells: list[tuple[str, str]] = []
    timers: list[tuple[str, int, int]] = []
    replies: list[tuple[str, str]] = []
    problem: str = ""
    is_released: bool = False
    pause_ms: int = 0


class Step(Struct, array_like=True):
    """A worker's request to commit turns, renew its lease and claim actors.

    Attributes:
        token: The fencing token from the previous step, or 0 if the worker holds no actors.
        number: A number that increases with each step. It becomes the next token.
        types: The actor types that the worker runs.
        slots: The maximum number of ready and offered actors to claim.
        takes_suspect: Whether to claim a suspect too.
        former: The IDs of workers whose actors to release without counting a crash.
        pardoned: The addresses for which a crash was counted although the worker had only lost its connection.
        offers: The encoded offers for the blocked actors that this step pauses, or an empty string if there are none.
        wanted: The addresses of offered actors to claim if they are still blocked and paused.
    """

    service: str
    worker: str
    token: int
    number: int
    reports: list[Report]
    types: list[str]
    slots: int
    takes_suspect: bool
    former: list[str] = []
    pardoned: list[str] = []
    offers: str = ""
    wanted: list[str] = []


class Replies(NamedTuple):
    """The replies of one step to one sender. `body` is a JSON array of `id` and a list of `ActorReply` objects."""

    channel: str
    id: str
    ttl_ms: int
    body: str


class Claim(NamedTuple):
    """An actor that a worker now holds.

    Attributes:
        record, problem: The actor's encoded record and problem. Each is empty if it is not stored.
        early_ms: The time remaining in the actor's pause if the actor was claimed through an offer, or 0 otherwise.
    """

    address: bytes
    record: bytes
    problem: bytes
    crashes: int
    bodies: list[bytes]
    early_ms: int = 0


class Stepped(NamedTuple):
    """The outcome of a step.

    Attributes:
        wait_ms: The time until a timer or another wakeup is due.
        gaps: The number of senders whose batches were appended although an earlier batch never arrived.
        checked: The number of addresses in `Step.wanted` that were checked. The others did not fit in the step.
        spare: The unused memory for live data in bytes. It is negative if the `overdraft` is in use.
        accepts_state, fires_timers: Whether the memory budget allows states to grow, and timers to add messages.
        is_full: Whether the store has reached its memory limit.
    """

    token: int
    claims: list[Claim]
    wait_ms: int
    gaps: int
    checked: int
    spare: int
    overdraft: int
    accepts_state: bool
    fires_timers: bool
    is_full: bool


class ActorStore(Operations):
    """The store operations that senders and workers of durable actors use."""

    async def post(self, batch: Batch, received: Sequence[str] = ()) -> Posted:
        """Append all of a batch or none of it, and delete the `Replies` that were `received`. Raises `StoreFull`."""
        status, *full = await self.transport.run("send to actors", _POST, [], [json.encode(batch), *received])
        return Posted(status.decode(), frozenset(each.decode() for each in full))

    async def post_queued(self, service: str, batch: Batch) -> None:
        """Append a batch that the broker has confirmed, even to full mailboxes, or keep it if it is early."""
        await self.transport.run("send queued messages to actors", _POST_QUEUED, [], [service, json.encode(batch)])

    async def step(self, step: Step, replies: Iterable[Replies] = (), *, publishes: bool = False) -> Stepped:
        """Run a step. Raises `LeaseLost`, and commits nothing, if the worker's actors have been taken from it.

        The commit includes `replies`. If `publishes` is true, the script also notifies their senders.
        """
        arguments = [json.encode(step), "publish" if publishes else "", *chain.from_iterable(replies)]
        reply = await self.transport.run("commit actor turns", STEP, [], arguments)
        if reply is None:
            raise LeaseLost("the lease on this worker's actors has expired; their uncommitted turns will run again")
        token, claims, wait_ms, gaps, checked, spare, overdraft, flags = reply
        claims = list(starmap(Claim, claims))
        return Stepped(token, claims, wait_ms, gaps, checked, spare, overdraft, *map(bool, flags))

    async def replies(self, sender: str, received: Sequence[str] = ()) -> list[bytes]:
        """Delete the `Replies` that a sender has `received`, and return the bodies of the remaining ones."""
        return await self.transport.run("read actor replies", _READ_REPLIES, [], [reply_channel(sender), *received])

    async def kept_replies(self, ids: Sequence[str]) -> dict[str, bytes]:
        """Return the committed replies to messages that have an idempotency key, by ID. A reply may be `NOT_KEPT`."""
        keys = [f"{PREFIX}reply:{each}" for each in ids]
        bodies = await self.transport.command("read actor replies", "MGET", *keys)
        return {id_: body for id_, body in zip(ids, bodies, strict=True) if body}

    async def problem(self, address: str) -> bytes | None:
        """Return the reason why an actor was last paused, if its first message is still unhandled."""
        key = f"{PREFIX}problems:{address.partition('/')[0]}"
        return await self.transport.command("read an actor's problem", "HGET", key, address, durable=False)


def renew_lease(transport: BlockingTransport, worker: str) -> None:
    """Renew a worker's lease from a thread. This does not restore actors that have already been taken from it."""
    transport.transact("renew the lease on actors", [("SET", _LEASE + worker, "", "PX", LEASE_S * 1000)])
