-- The hooks that let a feature update its state in the same atomic operation that stores a result. Each hook does
-- nothing unless a feature replaces it.

local function nothing() end
local hooks = {
  is_open_flow = nothing, is_resumed_since = nothing, flow_must_wait = nothing, flow_on_recorded = nothing,
  unique_on_recorded = nothing, payloads_on_recorded = nothing, wake_actor = nothing, wake_task = nothing,
}
-- This table holds the functions that a `FollowUp` can name. Each takes a string and returns a reply, or nil or false
-- if it declines to run.
local follow_ups = {}
--- @include features/_hooks

-- Wakes the actors and the tasks that hold a new result, because they may be waiting for it.
local function wake_holders(task_id)
  for _, holder in ipairs(redis.pcall('SMEMBERS', hold_key(task_id))) do
    if string.sub(holder, 1, 1) ~= ' ' and not hooks.wake_actor(holder) then hooks.wake_task(holder) end
  end
end
