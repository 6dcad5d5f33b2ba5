-- The functions through which features take part in storing a result, so that both changes are atomic. Each does
-- nothing unless a feature replaces it.

local function nothing() end
local hooks = {
  is_open_flow = nothing, is_resumed_since = nothing, flow_must_wait = nothing, flow_on_recorded = nothing,
  unique_on_recorded = nothing,
}
--- @include features/_hooks
