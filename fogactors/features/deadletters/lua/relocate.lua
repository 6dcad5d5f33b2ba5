-- Updates the offsets of existing entries. `items` has four values for each: the ID, generation, revision and offset.

--- @include deadletters/_index
--- @args items:list

for i = 1, #items, 4 do
  local entry = known(ENTRIES, items[i])
  if entry and entry.generation == tonumber(items[i + 1]) and entry.revision == tonumber(items[i + 2]) then
    redis.call('ZADD', ORDER, items[i + 3], items[i])
  end
end
