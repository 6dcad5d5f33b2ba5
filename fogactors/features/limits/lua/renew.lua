-- Extends the leases of permits, and returns those that are lost. An expired permit is reissued if its limit allows.

--- @include limits/_claim
--- @import fogactors.features.limits.store: CLAIMS
--- @args lease_s:number, permits:list

return run(function()
  local lost = {}
  for _, permit in ipairs(permits) do
    local key = parse(permit)
    if call('ZSCORE', CLAIMS, permit) then
      call('ZADD', CLAIMS, now + lease_s, permit)
    elseif key == '' or is_full(load_key(key)) then
      lost[#lost + 1] = permit
    else
      states[key].running = states[key].running + 1
      call('ZADD', CLAIMS, now + lease_s, permit)
      local task = task_of(permit)
      if task then update_list('ZREM', task) end
    end
  end
  save()
  return lost
end)
