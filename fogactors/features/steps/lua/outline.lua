-- Returns the name of each of a task's steps, followed by its value if it is a `Wait`, or else by an empty string.

--- @import fogactors.features.steps.store: WAIT
--- @keys steps

local fields = {}
for _, name in ipairs(redis.call('HKEYS', steps)) do
  fields[#fields + 1] = name
  fields[#fields + 1] = string.sub(name, 1, #WAIT) == WAIT and redis.call('HGET', steps, name) or ''
end
return fields
