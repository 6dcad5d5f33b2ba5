-- Removes a task from the record of finished tasks if its result has expired.

--- @include results/_finished
--- @keys result_key
--- @args chunk:list

if redis.call('PTTL', result_key) == -2 then remove_finished(unpack(chunk)) end
