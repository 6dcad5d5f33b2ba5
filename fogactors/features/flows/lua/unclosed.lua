-- Returns the next cursor, and a page of the flows that have not been closed.

--- @include flows/_reading
--- @import fogactors.features.flows.model: PAGE
--- @args cursor

return redis.call('ZSCAN', DUE, cursor, 'COUNT', PAGE)
