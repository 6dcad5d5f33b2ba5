-- Extends the lifetime of an unfinished task's steps.

--- @include steps/_renewing
--- @keys steps
--- @args ttl_ms:number

renew_steps(steps, ttl_ms)
