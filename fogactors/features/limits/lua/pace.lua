-- Records the start of a task that has downloaded its payloads, or returns the seconds until its rate allows that.

--- @include limits/_write
--- @args key

return run(function()
  local state, limit = load_key(key)
  local due = next_after(state.start, limit.interval)
  if due <= now then
    state.start = now
  else
    state.turn = math.max(state.turn or 0, due) -- Reserve the next allowed start for this task.
  end
  save()
  return tostring(math.max(0, due - now))
end)
