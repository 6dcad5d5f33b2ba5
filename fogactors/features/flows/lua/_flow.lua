-- The common part of the scripts that operate on one flow.

--- @include holds/_retain
--- @include flows/_advancing
--- @keys flow
--- @args id

local ready, taken, handlers = flow .. ':ready', flow .. ':taken', flow .. ':handlers'
