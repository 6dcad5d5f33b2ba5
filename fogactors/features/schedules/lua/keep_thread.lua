-- Records a stuck thread of a scheduled run.

--- @keys threads
--- @args thread, ttl_ms

redis.call('SADD', threads, thread)
redis.call('PEXPIRE', threads, ttl_ms)
