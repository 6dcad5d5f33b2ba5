-- Returns the next cursor and a page of the unfinished tasks.

--- @import fogactors.features.limits.store: BATCH, TASKS
--- @args cursor

return redis.call('HSCAN', TASKS, cursor, 'COUNT', BATCH)
