-- Stores a step's value unless it has one. Returns the stored value, or the limit that the steps would exceed.

--- @include steps/_putting
--- @keys steps
--- @args name, value, ttl_ms

return put_step(steps, name, value, ttl_ms)
