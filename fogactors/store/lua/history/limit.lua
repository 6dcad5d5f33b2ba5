-- Sets and applies the limits of the history.

--- @include history/_log
--- @args new_keep_s, new_max_bytes

trim(new_keep_s, new_max_bytes) -- Trim first, because a full Redis rejects a script whose first write needs memory.
local set = redis.call('HMGET', limits, 'keep_s', 'max_bytes')
if set[1] ~= new_keep_s or set[2] ~= new_max_bytes then
  redis.call('HSET', limits, 'keep_s', new_keep_s, 'max_bytes', new_max_bytes)
end
