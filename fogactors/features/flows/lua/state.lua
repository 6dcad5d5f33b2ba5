-- Returns the data for a `FlowState`.

--- @include flows/_state

return read_state()
