-- Claims the key of a unique task, and returns the claim that applies.
--
-- `known_holder` is the holder that an earlier call returned, if any. `now` and `holder_chunk` let the script check
-- whether that task has missed its deadline or has finished.

--- @include limits/unique/_task
--- @include results/_finished
--- @args lock_ms:number, window_ms:number, known_holder, now:number, holder_chunk:list

local function presumed_result(holder)
  if holder ~= known_holder then return end
  if has_finished(unpack(holder_chunk)) then return '{"state":"succeeded"}' end
  local _, deadline = entry_of(holder)
  deadline = tonumber(deadline or 0) or 0
  local has_started = redis.call('PTTL', 'fog:attempt:0:' .. holder) > 0
  if 0 < deadline and deadline < now and not has_started then return '{"state":"expired"}' end
end

-- The holder may have finished or missed its deadline without releasing the lock.
local holder = holder_of(lock)
if holder then
  unique_on_recorded(holder, result_of(holder) or presumed_result(holder))
  if holder_of(lock) then return redis.call('GET', lock) end
end
if window_ms > 0 and holder_of(window) then return redis.call('GET', window) end
local rejected = rejection('idempotency_keys')
if rejected then return rejected end
take('p:', 0, 0, lock_ms, window_ms)
return 'p:' .. id
