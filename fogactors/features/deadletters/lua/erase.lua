-- Deletes entries and their updates. `items` has two values for each: the ID and the newest generation to delete.

--- @include deadletters/_index
--- @args items:list

for i = 1, #items, 2 do
  local id, generation = items[i], tonumber(items[i + 1])
  local entry, update = known(ENTRIES, id), known(UPDATES, id)
  if (not entry or entry.generation <= generation) and (not update or update.generation <= generation) then
    redis.call('HDEL', ENTRIES, id)
    redis.call('HDEL', UPDATES, id)
    redis.call('ZREM', ORDER, id)
    redis.call('ZREM', AGES, id)
  end
end
