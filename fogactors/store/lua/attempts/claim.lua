-- Registers the first start of a submission's attempt, in the format of `start`. Returns a `ClaimState` and the
-- generation to use. The `mark` identifies the submission.

--- @import fogactors.store.results: FINISHED_HOPS
--- @keys attempt_key, result_key, starts_key, released_key
--- @args attempt:number, mark, hops:number, ttl_ms:number, limit_ms:number, generation:number, start

local function read(key) return redis.call('TYPE', key).ok == 'string' and redis.call('GET', key) or '' end
local known_attempt, known_hops, known_mark = string.match(read(attempt_key), '^(%d+) (%d+) (.*)$')
local is_readable, result = pcall(cjson.decode, read(result_key))
local finished = is_readable and type(result) == 'table' and (tonumber(result.generation) or 0) or -1
-- A cancellation by ID does not specify a submission, so it applies to every submission of the task.
local is_other = finished >= 0 and type(result.submission) == 'string' and result.submission ~= mark
local is_cancelled = finished >= 0 and result.state == 'cancelled' and not is_other
if known_mark and known_mark ~= mark then return {'taken', generation + 1} end
if not known_mark and finished >= generation and not is_cancelled then
  return {'taken', math.max(finished, generation + 1)}
end
known_attempt = tonumber(known_attempt) or 0
if known_attempt > attempt then return {'finished', generation} end
if finished == generation or (finished > generation and known_attempt == 0) then
  -- The result may belong to another submission that failed before it claimed a generation.
  if result.submission == mark or is_cancelled then return {'finished', generation} end
end
if known_attempt == attempt then
  if tonumber(known_hops) == FINISHED_HOPS then return {'finished', generation} end
  local starts = redis.call('TYPE', starts_key).ok == 'set' and redis.call('SCARD', starts_key) or 0
  -- The client may have repeated its request.
  if starts > 0 and redis.call('SISMEMBER', starts_key, start) == 1 then return {'claimed', generation} end
  local is_within_limit = redis.call('PTTL', attempt_key) > ttl_ms - limit_ms
  return {starts == 0 and is_within_limit and 'detached' or 'started', generation}
end
if redis.call('TYPE', released_key).ok == 'string' then return {'claimed', generation} end
redis.call('SET', attempt_key, attempt .. ' ' .. hops .. ' ' .. mark, 'PX', ttl_ms)
redis.call('DEL', starts_key)
redis.call('SADD', starts_key, start)
redis.call('PEXPIRE', starts_key, ttl_ms)
return {'claimed', generation}
