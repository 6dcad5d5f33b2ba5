-- Returns a page of the results of a node.

--- @include flows/_state
--- @keys flow
--- @args id, node, first

return read_results(flow, node, first)
