-- Extends the leases of permits, and returns those that are lost. An expired permit is reissued if its limit allows.

--- @include limits/_claim
--- @import fogactors.features.limits.store: CLAIMS
--- @args lease_s:number, permits:list

-- Returns whether the permit is lost.
local function renew(permit)
  local key = parse(permit)
  if not call('ZSCORE', CLAIMS, permit) then
    if key == '' then return true end
    local quotas = quotas_of(key)
    if quota_due(quotas[1]) == math.huge or quota_due(quotas[2]) == math.huge then return true end
    for _, quota in ipairs(quotas) do quota.usage.running = (quota.usage.running or 0) + 1 end
    local task = task_of(permit)
    if task and not end_suspension(task) then update_list('ZREM', task) end
  end
  call('ZADD', CLAIMS, now + lease_s, permit)
end

return run(function()
  local lost = {}
  for _, permit in ipairs(permits) do
    if guarded(limit_prefix_of(permit), renew, permit) then lost[#lost + 1] = permit end
  end
  save()
  return lost
end)
