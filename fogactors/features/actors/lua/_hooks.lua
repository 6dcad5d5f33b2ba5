-- The hook that wakes the actors that are waiting for a result. Each actor's hold on it is named after its timer.

--- @import fogactors.features.actors.store: HOLDER, PREFIX

-- Returns whether the holder is an actor.
function hooks.wake_actor(holder)
  local timer, service = string.match(holder, '^' .. HOLDER .. '(([^/]*)/.*)$')
  if timer then -- If this fails, the timer still runs when it is due.
    redis.pcall('ZADD', PREFIX .. 'timers:' .. service, 'LT', now_ms(), timer)
    redis.pcall('PUBLISH', PREFIX .. 'wake:' .. service, '{}')
  end
  return timer ~= nil
end
