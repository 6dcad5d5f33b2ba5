-- Returns the next cursor and a page of the overrides.

--- @import fogactors.features.limits.store: BATCH, OVERRIDES
--- @args cursor

return redis.call('HSCAN', OVERRIDES, cursor, 'COUNT', BATCH)
