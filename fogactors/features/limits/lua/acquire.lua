#!lua
-- Acquires a permit, or adds the task to the waiting list. `deadline` is the time until the task's deadline, or 0.
--
-- Returns nil, or the fields of `PermitWait`. They are strings, because Redis would truncate numbers to integers.
--
-- The first line makes Redis reject this script when its memory is full. The other scripts can still run, because their
-- first write is a deletion.

--- @include limits/_permit
--- @include budget/_fixed_share
--- @import fogactors.features.limits.store: CATCH_UP_S, EMBEDDED_STATE_BYTES, FRONT, HURRY_S
--- @import fogactors.features.limits.store: KEYED, KEY_INDEX, KEY_SHARE, LAG_S
--- @import fogactors.features.limits.store: MAX_RECHECK_S, MIN_RECHECK_S, NAMES, PRUNE, RECHECK_PER_S, RENEW_WITHIN_S
--- @import fogactors.features.limits.store: SKIP_AFTER_S, SKIP_NEXT_S, SMOOTHING
--- @import fogactors.features.limits.store: STAGGER_S, STATE, STATE_BYTES, TICKETS
--- @import fogactors.features.limits.store: TICKET_BYTES, TICKET_SHARE
--- @args deadline:number

local level = level_of(entry)

local function position_of(turn, heads)
  if turn == entry then return 0 end
  local start = checked('ZRANK', waiting, heads[level])
  local same, higher = checked('ZRANK', waiting, entry) - start, start - rank_from(hash .. ' ')
  return math.max(1, same + math.min(higher, math.max(0, MAX_SKIPS * (same + 1) - skipped[level])))
end

-- Dead tickets that follow a live ticket would inflate a position, and send the task to a delay queue for too long.
local function prune_middle()
  local first = rank_from(hash .. ' ')
  repeat
    local middle = math.floor((first + checked('ZRANK', waiting, entry)) / 2)
  until not prune(checked('ZRANGE', waiting, middle, middle)[1])
end

-- Returns whether this limit may add to its sorted set. `names` lists the limits that have a set with this prefix.
local function has_room(names, prefix, share, bytes, factor)
  local own, total = checked('ZCARD', prefix .. name), 0
  if own == 0 then return true end
  for _, each in ipairs(checked('ZRANGE', names, 0, -1)) do total = total + checked('ZCARD', prefix .. each) end
  return own * bytes < factor * rest_of_share(share, total * bytes)
end

-- Makes room for the state of a new key. If there is none, returns the time until a state can be evicted.
local function admit_key()
  local index, bytes = KEY_INDEX .. name, redis.REDIS_VERSION and STATE_BYTES or EMBEDDED_STATE_BYTES
  if has_room(KEYED, KEY_INDEX, KEY_SHARE, bytes, 1) then return end
  -- Evicting two states for each new one shrinks a limit that exceeds its share.
  local oldest = checked('ZRANGE', index, 0, 1, 'WITHSCORES')
  if tonumber(oldest[2]) > now then return oldest[2] - now end
  for i = 1, #oldest, 2 do
    if tonumber(oldest[i + 1]) <= now then
      redis.call('PEXPIRE', STATE .. name .. ' ' .. oldest[i], 0)
      checked('ZREM', index, oldest[i])
    end
  end
end

-- Stores the task's ticket, and returns the last two fields of `PermitWait`.
local function enlist(position)
  local count = checked('ZCARD', tickets)
  -- A task near the front of its key is delayed only if the workers are holding too many tasks with other keys.
  local ahead = position < FRONT and count or position
  local recheck = math.min(math.max(ahead / RECHECK_PER_S, MIN_RECHECK_S), MAX_RECHECK_S)
  local ttl = recheck + RENEW_WITHIN_S
  local factor = position < math.min(FRONT, count / 2) and 2 or 1 -- Leave room for tasks with a higher priority.
  if checked('ZSCORE', tickets, entry) or has_room(NAMES, TICKETS, TICKET_SHARE, TICKET_BYTES, factor) then
    checked('ZADD', tickets, now + (deadline > 0 and math.min(ttl, deadline) or ttl), entry)
  else
    drop(entry)
    checked('HSET', rule, 'partial_until', now + ttl)
  end
  if not has_rule then checked('HSET', rule, 'at_once', at_once, 'interval', interval) end
  keep_list(name)
  return recheck, count
end

-- Removes the entries that missed their turn from the waiting list. They are added again when their tasks retry.
local function skip(turn, heads)
  local first, other = checked('ZRANK', waiting, heads[level]), level_of(turn)
  checked('ZREMRANGEBYRANK', waiting, first, checked('ZRANK', waiting, entry))
  if other ~= level and now < hurry then
    checked('ZREMRANGEBYRANK', waiting, checked('ZRANK', waiting, turn), rank_from(hash .. ' ' .. other + 1) - 1)
  end
  checked('ZREM', waiting, turn)
  if now >= hurry then hurry = now + HURRY_S end
end

if not is_held then
  for _, other in ipairs(checked('ZRANGE', tickets, '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)) do drop(other) end
  checked('ZADD', waiting, 0, entry)
  local turn, heads = next_entry()
  local position, rate = position_of(turn, heads), math.max(0, next_start - now)
  if position >= FRONT then
    prune_middle()
    position = position_of(turn, heads)
  end
  local again, free = rate, now - math.max(moved, next_start, tonumber(announced[4]) or 0)
  local until_room = hash ~= '' and not known[1] and admit_key()
  if until_room then -- Retry at least once per recheck, because other limits may free their memory.
    rate = math.min(until_room, MIN_RECHECK_S)
    again = rate + SKIP_NEXT_S
  elseif pruned >= PRUNE then -- The position is not known yet, so keep the task in its worker and let it retry.
    position, again, rate = 0, 0.001, 0
  elseif is_full() then
    again = checked('ZRANGE', permits, 0, 0, 'WITHSCORES')[2] - now
  elseif position > 0 then
    again = (now < hurry and SKIP_NEXT_S or SKIP_AFTER_S) + STAGGER_S * math.log(position) - free
  end
  if again > 0 then
    local recheck, total = enlist(position)
    if not until_room then save() end
    if pruned > 0 and turn ~= entry then call_next() end
    local reply = {position, again, rate, run, lag, now - moved, at_once, interval, recheck, total}
    for i, number in ipairs(reply) do reply[i] = tostring(number) end
    return reply
  end
  if position > 0 then skip(turn, heads) end
  drop(entry)
  for each = 0, LAST_LEVEL do skipped[each] = each ~= level and heads[each] and skipped[each] + 1 or 0 end
  if redis.call('EXISTS', waiting) == 1 then lag = lag + (math.min(free, LAG_S) - lag) * SMOOTHING end
  moved, next_start = now, (now - next_start < CATCH_UP_S and next_start or now) + interval
end
if needs_permit then checked('ZADD', permits, now + lease, holder) end
save()
call_next()
