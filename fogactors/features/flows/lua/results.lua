-- Returns a page of the results of a node.

--- @include flows/_state
--- @args node, first

return read_results(node, first)
