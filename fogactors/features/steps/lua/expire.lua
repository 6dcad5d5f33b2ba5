-- Makes the steps of a finished task evictable. Returns 1 if the task holds any results.

--- @include steps/_expiring
--- @keys steps, held_list
--- @args ttl_ms

return expire_steps(steps, held_list, ttl_ms)
