-- Returns the data for a `FlowState`.

--- @include flows/_state
--- @keys flow
--- @args id

return read_state(flow, id)
