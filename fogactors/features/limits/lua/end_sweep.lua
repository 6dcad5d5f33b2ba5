-- Schedules a service's next sweep, and forgets a page of the backups that were created more than `age_s` seconds ago.
-- Returns whether more remain.

--- @include limits/_write
--- @import fogactors.features.limits.store: BACKUPS, BATCH, MIN_SWEEP_S, SWEEPS
--- @args service, age_s:number, interval_s:number

return run(function()
  local last = string.format('(%s %016.0f', service, (now - age_s) * 1e6)
  local ids = call('ZRANGE', BACKUPS, '[' .. service .. ' ', last, 'BYLEX', 'LIMIT', 0, BATCH)
  if #ids > 0 then call('ZREM', BACKUPS, unpack(ids)) end
  local sweep = load(SWEEPS, service, 'latest')
  if sweep then -- Otherwise, the store has lost its data during the sweep.
    store(SWEEPS, service, {earliest = now + MIN_SWEEP_S, latest = now + interval_s, changed_at = sweep.changed_at})
  end
  return #ids == BATCH
end)
