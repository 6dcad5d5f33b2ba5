"""The atomic operations on Redis, in Lua.

Each script may run twice, because redis-py repeats a command whose answer was lost. The second run must return the same
answer and change nothing.
"""

from __future__ import annotations

from typing import Final

from fogactors.store.redis_flows import ON_RECORDED

RECORD: Final = f"""{ON_RECORDED}
-- KEYS: result, attempt. ARGV: body, generation, ttl in ms, channel, id. Returns 1 (recorded) or 0 (there is another).
-- The attempt expires with the result. If it were kept for longer, the same task, submitted again, would look like a
-- second copy.
local known = redis.call('GET', KEYS[1])
if known then
  local readable, old = pcall(cjson.decode, known)
  if known == ARGV[1] or (readable and (old['generation'] or 0) >= tonumber(ARGV[2])) then
    local rest = redis.call('PTTL', KEYS[1])
    if rest > 0 then redis.call('PEXPIRE', KEYS[2], rest) end
    return known == ARGV[1] and 1 or 0
  end
end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[3])
flow_on_recorded(KEYS[1], ARGV[1])
redis.call('PEXPIRE', KEYS[2], ARGV[3])
redis.call('PUBLISH', ARGV[4], ARGV[5])
return 1
"""

RECORD_NEW: Final = f"""{ON_RECORDED}
-- KEYS: results. ARGV: ttl in ms, a body for each result, and then pairs of a channel and the ids to publish there.
-- Writes each result where there is none. Returns the positions of the others, which need RECORD.
local others = {{}}
for i, key in ipairs(KEYS) do
  local set = redis.pcall('SET', key, ARGV[i + 1], 'NX', 'PX', ARGV[1])
  if set and set.ok then flow_on_recorded(key, ARGV[i + 1]) else others[#others + 1] = i end
end
if #others < #KEYS then
  for i = #KEYS + 2, #ARGV, 2 do redis.call('PUBLISH', ARGV[i], ARGV[i + 1]) end
end
return others
"""

CANCEL: Final = f"""{ON_RECORDED}
-- KEYS: result, cancelled, attempt. ARGV: body, generation, ttl in ms, channel, task id, how long to keep in ms.
-- Returns the stored result; the attempt expires with it, as in RECORD. Expiry times of cancellations are by this
-- server's clock: a client whose clock is wrong by days would delete those of the others.
local standing = redis.call('GET', KEYS[1])
local keep = standing == ARGV[1]
if standing and not keep then
  local readable, old = pcall(cjson.decode, standing)
  if readable and type(old) == 'table' then
    local generation = tonumber(old['generation']) or 0
    if generation > tonumber(ARGV[2]) then return standing end
    if generation == tonumber(ARGV[2]) then
      if old['state'] ~= 'cancelled' then return standing end
      keep = true
    end
  end
end
if not keep then
  standing = ARGV[1]
  redis.call('SET', KEYS[1], standing, 'PX', ARGV[3])
  flow_on_recorded(KEYS[1], standing)
  redis.call('PEXPIRE', KEYS[3], ARGV[3])
  redis.call('PUBLISH', ARGV[4], ARGV[5])
end
local kind, time = redis.call('TYPE', KEYS[2]).ok, redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
if kind ~= 'zset' and kind ~= 'none' then redis.call('DEL', KEYS[2]) end
redis.call('ZADD', KEYS[2], now + ARGV[6], ARGV[2] .. ':' .. ARGV[5])
-- Delete expired ones: more than are added, but never so many that other clients have to wait.
local gone = redis.call('ZRANGE', KEYS[2], '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)
if #gone > 0 then redis.call('ZREM', KEYS[2], unpack(gone)) end
return standing
"""

CANCELLED: Final = """
-- KEYS: cancelled. ARGV: cursor, approximate number. Returns the next cursor ('0' at the end) and members that have not
-- expired. ZSCAN misses no member; reading by rank would skip one for each that is deleted meanwhile.
if redis.call('TYPE', KEYS[1]).ok ~= 'zset' then return {'0', {}} end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local found, live = redis.call('ZSCAN', KEYS[1], ARGV[1], 'COUNT', ARGV[2]), {}
for i = 1, #found[2], 2 do
  if tonumber(found[2][i + 1]) > now then live[#live + 1] = found[2][i] end
end
return {found[1], live}
"""

_HELD: Final = """
-- A claim is `p:` (pending) or `c:` (confirmed) and the task id. Anything else was written by another program, and is
-- replaced.
local function held()
  if redis.call('TYPE', KEYS[1]).ok ~= 'string' then return nil end
  return string.match(redis.call('GET', KEYS[1]), '^[pc]:(.+)$')
end
"""

CLAIM: Final = f"""{_HELD}
-- KEYS: claim. ARGV: task id, ttl in ms. Returns the stored claim.
if not held() then redis.call('SET', KEYS[1], 'p:' .. ARGV[1], 'PX', ARGV[2]) end
return redis.call('GET', KEYS[1])
"""

BEGIN: Final = """
-- KEYS: attempt, result, starts. ARGV: attempt, mark, hops, ttl in ms, generation, start. Returns 0 if a later attempt
-- or another copy has begun, otherwise the number of this copy's starts. If the task has a result, the attempt expires
-- with it, as in RECORD. The set of starts has one more member, `of <copy>`, because an older client may change the
-- attempt without the starts.
local known = redis.call('TYPE', KEYS[1]).ok == 'string' and redis.call('GET', KEYS[1]) or ''
local attempt, hops, mark = string.match(known, '^(%d+) (%d+) (.*)$')
if attempt then
  local begun, mine = tonumber(attempt), tonumber(ARGV[1])
  if begun > mine or (begun == mine and (mark ~= ARGV[2] or tonumber(hops) > tonumber(ARGV[3]))) then return 0 end
end
local ttl = tonumber(ARGV[4])
local record = redis.call('TYPE', KEYS[2]).ok == 'string' and redis.call('GET', KEYS[2])
if record then
  local readable, ended = pcall(cjson.decode, record)
  local rest = redis.call('PTTL', KEYS[2])
  if readable and rest > 0 and (ended['generation'] or 0) >= tonumber(ARGV[5]) then ttl = rest end
end
local copy = ARGV[1] .. ' ' .. ARGV[3] .. ' ' .. ARGV[2]
redis.call('SET', KEYS[1], copy, 'PX', ttl)
local of = 'of ' .. copy
local is_set = redis.call('TYPE', KEYS[3]).ok == 'set'
if not (known == copy and is_set and redis.call('SISMEMBER', KEYS[3], of) == 1) then redis.call('DEL', KEYS[3]) end
redis.call('SADD', KEYS[3], of, ARGV[6])
redis.call('PEXPIRE', KEYS[3], ttl)
return redis.call('SCARD', KEYS[3]) - 1
"""

CONFIRM: Final = f"""{_HELD}
-- KEYS: claim. ARGV: task id, ttl in ms. An expired claim is stored again, because the task is in the broker.
if (held() or ARGV[1]) == ARGV[1] then redis.call('SET', KEYS[1], 'c:' .. ARGV[1], 'PX', ARGV[2]) end
"""

ACQUIRE: Final = """
-- KEYS: lease, fence. ARGV: owner, ttl in ms. Returns the token, or 0 if another holds the lease. The fence never
-- expires.
local owner = redis.call('GET', KEYS[1])
if owner == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return tonumber(redis.call('GET', KEYS[2]))
end
if owner then return 0 end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return redis.call('INCR', KEYS[2])
"""

RENEW: Final = """
-- KEYS: lease, fence. ARGV: owner, token, ttl in ms. Returns 0 if the lease is lost.
if redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('GET', KEYS[2]) == ARGV[2] then
  return redis.call('PEXPIRE', KEYS[1], ARGV[3])
end
return 0
"""

RELEASE: Final = """
-- KEYS: lease, fence. ARGV: owner, token.
if redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('GET', KEYS[2]) == ARGV[2] then
  return redis.call('DEL', KEYS[1])
end
return 0
"""

BROKER_BEAT: Final = """
-- KEYS: heartbeat. ARGV: ttl in ms. The time is this server's, as for cancellations.
redis.call('SET', KEYS[1], redis.call('TIME')[1], 'PX', ARGV[1])
"""

EXPIRE_MEMBERS: Final = """
-- KEYS: members, lease, fence, watch. ARGV: owner, token, minimum watch time in ms. Returns the removed members, or nil
-- if the lease is lost. The start of the watch is stored here, so that it is lost together with the heartbeats.
if redis.call('GET', KEYS[2]) ~= ARGV[1] or redis.call('GET', KEYS[3]) ~= ARGV[2] then return false end
local time = redis.call('TIME')
local now = tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
local token, since = string.match(redis.call('GET', KEYS[4]) or '', '^(%d+) (%d+)$')
if token ~= ARGV[2] then
  since = now
  redis.pcall('SET', KEYS[4], string.format('%s %.0f', ARGV[2], now)) -- a full store refuses it: the watch begins later
end
local dead = {}
if now - tonumber(since) < tonumber(ARGV[3]) then return dead end
for _, node in ipairs(redis.call('SMEMBERS', KEYS[1])) do
  if redis.call('EXISTS', 'rabbitmq:node:' .. node .. ':heartbeat') == 0 then
    dead[#dead + 1] = node
    redis.call('SREM', KEYS[1], node)
  end
end
return dead
"""
