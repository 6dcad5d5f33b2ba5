-- Records that the tasks of some keys are cancelled if they were submitted until `at`. Returns the names of all limits.

--- @import fogactors.features.limits.store: CANCELLED_KEYS, LIMITS, MAX_CANCELLED_KEYS
--- @args members:list, at

for _, member in ipairs(members) do redis.call('ZADD', CANCELLED_KEYS, 'GT', at, member) end
if redis.call('ZCARD', CANCELLED_KEYS) > MAX_CANCELLED_KEYS then
  redis.call('ZREM', CANCELLED_KEYS, unpack(redis.call('ZRANGE', CANCELLED_KEYS, 0, #members - 1)))
end
return redis.call('HKEYS', LIMITS)
