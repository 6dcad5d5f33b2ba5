-- Releases a permit, or removes a waiting task. `ran` is the task's run time, or 0.

--- @include limits/_permit
--- @import fogactors.features.limits.store: SMOOTHING
--- @args ran:number

if is_held then
  if is_full() then moved = now end
  checked('ZREM', permits, holder)
  if ran > 0 then run = run + (ran - run) * (run > 0 and SMOOTHING or 1) end
else
  drop(entry)
  next_entry() -- Tasks are often cancelled together, so remove the dead tickets even if no permit is free.
end
if is_held or known[1] then save() end
call_next()
