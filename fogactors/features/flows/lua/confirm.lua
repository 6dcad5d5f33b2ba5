-- Records that the broker has confirmed these steps.

--- @include budget/_core
--- @keys flow
--- @args id, numbers:list

ignore_memory_limit()
for _, number in ipairs(numbers) do redis.call('ZADD', flow .. ':taken', 'XX', 'inf', number) end
