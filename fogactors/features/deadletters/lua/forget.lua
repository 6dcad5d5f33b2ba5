-- Deletes the IDs that are still older than a time. An entry may have been added again since it was found.

--- @include deadletters/_index
--- @args before_us:number, ids:list

for _, id in ipairs(ids) do
  local age = redis.call('ZSCORE', AGES, id)
  if age and tonumber(age) < before_us then
    redis.call('HDEL', ENTRIES, id)
    redis.call('HDEL', UPDATES, id)
    redis.call('ZREM', ORDER, id)
    redis.call('ZREM', AGES, id)
  end
end
