-- The hooks that let a feature update its state in the same atomic operation that stores a result. Each hook does
-- nothing unless a feature replaces it.

local function nothing() end
local hooks = {
  is_open_flow = nothing, is_resumed_since = nothing, flow_must_wait = nothing, flow_on_recorded = nothing,
  unique_on_recorded = nothing, payloads_on_recorded = nothing, actors_on_recorded = nothing,
}
-- This table holds the functions that a `FollowUp` can name. Each takes a string and returns a reply, or nil or false
-- if it declines to run.
local follow_ups = {}
--- @include features/_hooks
