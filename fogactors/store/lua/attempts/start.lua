-- Registers the start of an attempt. Returns 0 if a later attempt or another copy has started, or else the number of
-- this copy's starts. If the task has a result, the attempt expires with it.

--- @keys attempt_key, result_key, starts_key, released_key
--- @args attempt:number, mark, hops:number, ttl_ms:number, generation:number, start

local known = redis.call('TYPE', attempt_key).ok == 'string' and redis.call('GET', attempt_key) or ''
local known_attempt, known_hops, known_mark = string.match(known, '^(%d+) (%d+) (.*)$')
if known_attempt then
  local is_other_copy = known_mark ~= mark or tonumber(known_hops) > hops
  if tonumber(known_attempt) > attempt or (tonumber(known_attempt) == attempt and is_other_copy) then return 0 end
end
local record = redis.call('TYPE', result_key).ok == 'string' and redis.call('GET', result_key)
if record then
  local readable, result = pcall(cjson.decode, record)
  local rest = redis.call('PTTL', result_key)
  if readable and rest > 0 and (result['generation'] or 0) >= generation then ttl_ms = rest end
end
local copy = attempt .. ' ' .. hops .. ' ' .. mark
redis.call('SET', attempt_key, copy, 'PX', ttl_ms)
if known ~= copy or redis.call('TYPE', starts_key).ok ~= 'set' then redis.call('DEL', starts_key) end
redis.call('SADD', starts_key, start)
redis.call('PEXPIRE', starts_key, ttl_ms)
local count = redis.call('SCARD', starts_key)
if redis.call('TYPE', released_key).ok == 'string' then redis.call('SREM', starts_key, start) end
return count
