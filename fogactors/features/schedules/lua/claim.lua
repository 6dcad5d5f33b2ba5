-- Claims up to `count` of the given schedules. Returns their IDs, and the number of IDs that were examined.
--
-- A claim lasts until the schedule is next written, and is never renewed. Once it has expired, the schedule is returned
-- to every caller, because the worker that claimed it may have crashed or may be unable to run it.

--- @import fogactors.features.schedules.store: CLAIM_S, STATE
--- @keys wake_times
--- @args now:number, count:number, ids:list

local function claim(id)
  local wake = redis.call('ZSCORE', wake_times, id)
  if not wake or tonumber(wake) > now then return false end -- Another worker has processed the schedule.
  local stored = redis.pcall('HMGET', STATE .. id, 'revision', 'claim')
  if not stored[1] then return true end -- The caller reports a missing or corrupt schedule.
  local claimed_at = tonumber(stored[2])
  if claimed_at then return math.abs(now - claimed_at) >= CLAIM_S end
  redis.pcall('HSET', STATE .. id, 'claim', now) -- Schedules keep running while the store is full.
  return true
end

local claimed, examined = {}, 0
while examined < #ids and #claimed < count do
  examined = examined + 1
  if claim(ids[examined]) then claimed[#claimed + 1] = ids[examined] end
end
return {claimed, examined}
