-- Returns whether a suspended task has been due for `late_s` seconds, because its queue has no worker.

--- @include limits/_read
--- @import fogactors.features.limits.store: DISMISSED, LIMITS
--- @args late_s:number

local fields = redis.call('HGETALL', LIMITS)
for i = 2, #fields, 2 do
  local is_json, limit = pcall(cjson.decode, fields[i])
  for queue in pairs(is_json and type(limit) == 'table' and limit.suspended or {}) do
    if redis.call('ZRANGE', DISMISSED .. queue, '-inf', now - late_s, 'BYSCORE', 'LIMIT', 0, 1)[1] then return 1 end
  end
end
return 0
