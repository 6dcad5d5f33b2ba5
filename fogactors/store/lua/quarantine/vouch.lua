-- Records that a worker has run these tasks successfully.

--- @keys tasks:list
--- @args worker, ttl_ms

for _, key in ipairs(tasks) do redis.call('SET', key, worker, 'PX', ttl_ms) end
return 1
