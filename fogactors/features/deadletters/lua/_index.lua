-- The common part of the scripts for the dead-letter index.

--- @keys index_keys:list

-- If a key has the wrong type, delete the whole index. Without a position, it is rebuilt from the stream.
-- A partial index would look like a complete one.
for i, kind in ipairs({'hash', 'zset', 'hash', 'zset', 'string', 'string'}) do
  local found = redis.call('TYPE', index_keys[i]).ok
  if found ~= kind and found ~= 'none' then
    redis.call('DEL', unpack(index_keys))
    break
  end
end
local ENTRIES, ORDER, UPDATES, AGES, POSITION, LAST = unpack(index_keys)

-- Returns the offset up to which the stream has been indexed, or nil.
local function position()
  return tonumber(string.match(redis.call('GET', POSITION) or '', '^%d+$'))
end

-- Returns a decoded entry or update. If it is missing or unreadable, returns nil, so that the next record replaces it.
local function known(hash, id)
  local body = redis.call('HGET', hash, id)
  if not body then return nil end
  local readable, value = pcall(cjson.decode, body)
  if not readable or type(value) ~= 'table' or value.id ~= id then return nil end
  value.generation = tonumber(value.generation) or 0
  value.revision = tonumber(value.revision) or 0
  return value
end

local function mark(id, generation, state, body, age)
  local entry, before = known(ENTRIES, id), known(UPDATES, id)
  if entry and entry.generation ~= generation then return end
  if before and before.generation > generation then return end
  -- The stream still holds updates that were written before the purge.
  if before and before.generation == generation and before.state == 'purged' then return end
  if state == 'purged' then
    -- Free memory first: then a full store also accepts the writes that follow in this script.
    redis.call('HDEL', ENTRIES, id)
    redis.call('ZREM', ORDER, id)
    entry = nil
  end
  redis.call('HSET', UPDATES, id, body)
  if not entry then redis.call('ZADD', AGES, age, id) end
end
