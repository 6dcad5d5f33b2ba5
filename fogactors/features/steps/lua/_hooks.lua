-- The hook that wakes a task for the result that it waits for, and the follow-up that is equivalent to `steps/expire`.

--- @import fogactors.features.steps.store: PREFIX
--- @import fogactors.store.holds: HOLDER_PREFIX

function follow_ups.expire_steps(argument)
  --- @include steps/_expiring
  local ttl_ms, id = string.match(argument, '^(%d+) (.*)$')
  return expire_steps(PREFIX .. id, HOLDER_PREFIX .. id, ttl_ms)
end

function hooks.wake_task(task_id)
  --- @include features/_waking
  pcall(wake_task, task_id) -- If this fails, the task finds the result when it polls.
end
