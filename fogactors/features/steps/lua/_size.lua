-- The size of a task's steps. Each write changes the expiry time of all the steps, so the budget then counts them in a
-- different bucket.

--- @include budget/_core
--- @keys steps

local size = integer(checked('HGET', steps, '')) or 0
local function refund()
  if size > 0 then charge('steps', 0 - size, redis.call('PTTL', steps)) end
end
