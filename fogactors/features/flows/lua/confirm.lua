-- Records that the broker has confirmed these steps.

--- @include flows/_flow
--- @args numbers:list

ignore_memory_limit()
for _, number in ipairs(numbers) do redis.call('ZADD', taken, 'XX', 'inf', number) end
