-- Returns the generation of a step, or of the flow if `number` is 0.

--- @include flows/_flow
--- @args number

return tonumber(redis.pcall('HGET', flow, 'generation:' .. number)) or 0
