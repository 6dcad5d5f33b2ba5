-- Removes the expired and corrupt records from shards, and returns the number of shards that were swept. Stops early if
-- it has examined many records, so that it does not block the store for long.

--- @include budget/_core
--- @args shards:list

local now_s, examined = now_ms() / 1000, 0
for i, shard in ipairs(shards) do
  local fields = checked('HGETALL', shard)
  for j = 1, #fields, 2 do
    local expires_s = tonumber(string.match(fields[j + 1], '^%d+')) or 0
    if expires_s <= now_s then redis.call('HDEL', shard, fields[j]) end
  end
  examined = examined + #fields / 2
  if examined >= 1000 then return i end
end
return #shards
