-- Returns the value of a step.

--- @include budget/_core
--- @keys steps
--- @args name

return checked('HGET', steps, name)
