-- Returns the highest offset of any entry, or nil.

--- @include deadletters/_index

return redis.call('ZRANGE', ORDER, -1, -1, 'WITHSCORES')[2]
