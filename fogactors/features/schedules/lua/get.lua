-- Returns an encoded schedule.

--- @keys state

return redis.call('HGET', state, 'body')
