-- Returns the name and state of each limit as a flat list. Unlike `backlogs`, this reveals no keys.

--- @import fogactors.features.limits.store: LIMITS

return redis.call('HGETALL', LIMITS)
