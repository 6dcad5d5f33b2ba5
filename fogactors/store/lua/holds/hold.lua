-- Keeps the results of tasks for `ttl_ms`, or until the holder releases them.

--- @include holds/_holder
--- @import fogactors.store.holds: HOLD_BYTES
--- @args task_ids:list

local rejected = rejection('held_results')
if rejected then
  report_unheld()
  return rejected
end
for _, id in ipairs(task_ids) do
  local key = hold_key(id)
  local held = redis.call('PTTL', key)
  if redis.call('SADD', key, holder) == 1 then
    redis.call('RPUSH', held_list, id)
    charge('held_results', HOLD_BYTES, ttl_ms)
  end
  redis.call('PEXPIRE', key, math.max(ttl_ms, held))
  if held < ttl_ms then retain_existing(id, function(result) return redis.call('PTTL', result) end) end
end
redis.call('PEXPIRE', held_list, ttl_ms)
