-- Returns the fields of each `ResumedStep`, with the age in milliseconds.

--- @include budget/_core
--- @import fogactors.features.flows.model: PAGE
--- @keys resumed

local found, steps, now = redis.call('ZRANGE', resumed, 0, PAGE - 1, 'WITHSCORES'), {}, now_ms()
for i = 1, #found, 2 do
  local generation, step = string.match(found[i], '^(%d+):([!-~]+)$')
  if step and tostring(tonumber(generation)) == generation then
    steps[#steps + 1] = {step, tonumber(generation), now - found[i + 1]}
  else -- An unreadable entry must not block the others.
    redis.call('ZREM', resumed, found[i])
  end
end
return steps
