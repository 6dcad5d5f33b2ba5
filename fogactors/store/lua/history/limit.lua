-- Sets and applies the limits of the history.

--- @include history/_log
--- @args new_keep_s, new_max_bytes

trim(new_keep_s, new_max_bytes) -- Trim first, because a full Redis rejects a script whose first write needs memory.
redis.call('HSET', limits, 'keep_s', new_keep_s, 'max_bytes', new_max_bytes)
