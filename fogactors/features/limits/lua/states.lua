-- Returns the name and the state of each limit, alternately. Unlike `backlogs`, this reveals no keys.

--- @import fogactors.features.limits.store: LIMITS

return redis.call('HGETALL', LIMITS)
