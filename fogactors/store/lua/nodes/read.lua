-- Returns the name and the record of each node, in one flat array.

--- @keys nodes

return redis.call('HGETALL', nodes)
