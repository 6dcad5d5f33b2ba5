-- Adds records to the index if its position is `after`, and returns the resulting position.
--
-- `records` has six items for each record: the ID, the generation, the revision (empty for an update), the offset or
-- the update's state, the body and the age.

--- @include deadletters/_index
--- @include budget/_core
--- @include budget/_dead_letters
--- @import fogactors.features.deadletters.store: LARGEST_PAGE
--- @args after:number, upto, checksum, records:list

local function add(id, generation, revision, offset, body, age)
  local entry, update = known(ENTRIES, id), known(UPDATES, id)
  if update and update.state == 'purged' and update.generation >= generation then return end
  if entry then
    if entry.generation > generation then return end
    if entry.generation == generation and entry.revision >= revision then
      if entry.revision == revision then redis.call('ZADD', ORDER, offset, id) end
      return
    end
  end
  redis.call('HSET', ENTRIES, id, body)
  redis.call('ZADD', ORDER, offset, id)
  redis.call('ZADD', AGES, age, id)
end
local at = position()
if at ~= after then return at end
local function check_share()
  measure()
  local bytes = count_dead_letters()
  budget.spare, budget.dead_letters = budget.spare + budget.dead_letters - bytes, bytes
  redis.call('HSET', USAGE, 'dead_letters', bytes)
  return rejection('dead_letters')
end
local has_entries = false
for i = 3, #records, 6 do has_entries = has_entries or records[i] ~= '' end
if check_share() and has_entries then
  -- Free the markers of purged entries. They are the newest items, because no entries have been added since.
  for _, id in ipairs(budget.is_full and {} or redis.call('ZRANGE', AGES, -LARGEST_PAGE, -1)) do
    if redis.call('HEXISTS', ENTRIES, id) == 0 and (known(UPDATES, id) or {}).state == 'purged' then
      redis.call('HDEL', UPDATES, id)
      redis.call('ZREM', AGES, id)
    end
  end
  local rejected = check_share()
  if rejected then return rejected end
end
for i = 1, #records, 6 do
  local id, generation, revision, where, body, age = unpack(records, i, i + 5)
  if revision == '' then
    mark(id, tonumber(generation), where, body, age)
  else
    add(id, tonumber(generation), tonumber(revision), where, body, age)
  end
end
redis.call('SET', POSITION, upto)
redis.call('SET', LAST, upto .. ' ' .. checksum)
return tonumber(upto)
