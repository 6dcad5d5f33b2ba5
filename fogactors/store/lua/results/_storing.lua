-- The common part of the scripts that store results.

--- @include budget/_core
--- @include holds/_retain
--- @include results/_hooks
--- @include results/_finished
--- @import fogactors.store.results: DJANGO_STATE

-- `notification` is a channel and a payload, separated by a space.
local function announce(notification) redis.call('PUBLISH', string.match(notification, '^(%S+) (.*)')) end

-- Returns the keys that expire, and are evicted, together with a result.
local function keys_of(result, attempt)
  local keys = {result}
  for _, key in ipairs({attempt, result .. DJANGO_STATE}) do
    if redis.call('PTTL', key) > 0 then keys[#keys + 1] = key end
  end
  return keys
end
