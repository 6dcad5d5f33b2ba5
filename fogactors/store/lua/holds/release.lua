-- Releases a batch of results, which then expire in `ttl_ms`. Returns 1 if the holder has more holds.

--- @include holds/_holder
--- @import fogactors.store.holds: BATCH, HOLD_BYTES

local function ttl_of(_, body)
  local own_s = tonumber(string.match(string.sub(body, -50), '"result_ttl":([^,}]+)}$'))
  return own_s and math.ceil(own_s * 1000) or ttl_ms
end
for _ = 1, BATCH do
  local id = redis.call('LPOP', held_list)
  if not id then return 0 end
  local key = hold_key(id)
  local held = redis.call('PTTL', key)
  if redis.call('SREM', key, holder) == 1 then
    charge('held_results', 0 - HOLD_BYTES, held)
    local members, is_shared = redis.call('SMEMBERS', key), false
    for _, member in ipairs(members) do is_shared = is_shared or string.sub(member, 1, 1) ~= ' ' end
    if not is_shared then
      for _, member in ipairs(members) do
        local bytes, name = string.match(member, '^ (%d+) (.*)$')
        local rest = redis.call('PTTL', name)
        if rest > 0 then charge('held_results', 0 - bytes, rest) end
      end
      redis.call('UNLINK', key)
      retain_existing(id, ttl_of)
    end
  end
end
return 1
