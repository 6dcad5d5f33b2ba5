-- Returns the IDs that follow `after` in alphabetical order.

--- @keys ids
--- @args after, limit

return redis.call('ZRANGE', ids, '(' .. after, '+', 'BYLEX', 'LIMIT', 0, limit)
