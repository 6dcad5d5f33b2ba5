-- Records the start of a task that could not start at its claim, or returns the seconds until its rate allows that.

--- @include limits/_claim
--- @args permit

local function pace()
  local key, turn = parse(permit)
  local quotas, latest = quotas_of(key), now
  for _, quota in ipairs(quotas) do
    local usage = quota.usage
    local due = usage.start == turn and now or next_after(usage.start, quota.interval) -- Its own claim was not a start.
    if due > now then usage.turn = math.max(usage.turn or 0, due) end -- Reserve the next allowed start for this task.
    latest = math.max(latest, due)
  end
  if latest == now then
    for _, quota in ipairs(quotas) do quota.usage.start = now end
  end
  return latest - now
end

return run(function()
  local wait_s = guarded(limit_prefix_of(permit), pace) or 0
  save()
  return tostring(wait_s)
end)
