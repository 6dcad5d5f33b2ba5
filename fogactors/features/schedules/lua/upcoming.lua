-- Returns the ID and the wake time of each schedule that is due by a time.

--- @keys wake_times
--- @args due_by, limit

return redis.call('ZRANGE', wake_times, '-inf', due_by, 'BYSCORE', 'LIMIT', 0, limit, 'WITHSCORES')
