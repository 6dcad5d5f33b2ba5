-- Records when a delayed task is due, unless such records have used up their share of the memory.

--- @include budget/_fixed_share
--- @import fogactors.store.statuses: DELAYED, DELAYED_BYTES, DELAYED_SHARE
--- @args task_id, now_ms:number, delay_ms:number

if type(redis.pcall('ZCARD', DELAYED)) ~= 'number' then redis.call('UNLINK', DELAYED) end -- The key is corrupt.

-- Delete more past entries than are added, but not so many that other clients have to wait.
local past = math.min(redis.call('ZCOUNT', DELAYED, '-inf', now_ms), 100)
if past > 0 then redis.call('ZREMRANGEBYRANK', DELAYED, 0, past - 1) end

if rest_of_share(DELAYED_SHARE, redis.call('ZCARD', DELAYED) * DELAYED_BYTES) < DELAYED_BYTES then return 0 end
redis.call('ZADD', DELAYED, now_ms + delay_ms, task_id)
if redis.call('PTTL', DELAYED) < delay_ms then redis.call('PEXPIRE', DELAYED, delay_ms) end
return 1
