-- Returns each encoded schedule, or nil if it is missing or corrupt.

--- @keys states:list

local bodies = {}
for i, state in ipairs(states) do
  local body = redis.pcall('HGET', state, 'body')
  bodies[i] = type(body) == 'string' and body
end
return bodies
