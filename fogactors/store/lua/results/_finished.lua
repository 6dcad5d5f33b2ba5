-- The record of finished tasks. See `fogactors.store.finished`.

--- @include budget/_core
--- @import fogactors.store.finished: CHUNK_BYTES, KEEP_MS, SHARE

-- Returns the bitwise OR of two bitmaps. The embedded store's Lua has no `bit` library.
local function union(stored, added)
  if type(stored) ~= 'string' or #stored ~= #added then return added end
  local bytes = {string.byte(stored, 1, -1)}
  for at in string.gmatch(added, '()%Z') do
    local old, new, bit = bytes[at], string.byte(added, at), 128
    while new > 0 do
      if new >= bit then
        new = new - bit
        if old % (2 * bit) < bit then old = old + bit end
      end
      bit = bit / 2
    end
    bytes[at] = old
  end
  return string.char(unpack(bytes))
end

local function has_finished(name, bitmap)
  for half = 0, 1 do
    local stored = redis.pcall('HGET', 'fog:finished:' .. half, name)
    if union(stored, bitmap) == stored then return true end
  end
end

-- Clears the only bit that is set in `bitmap`.
local function remove_finished(name, bitmap)
  for half = 0, 1 do
    local key, at = 'fog:finished:' .. half, string.find(bitmap, '%Z')
    local stored = redis.pcall('HGET', key, name)
    if union(stored, bitmap) == stored then
      local cleared = string.char(string.byte(stored, at) - string.byte(bitmap, at))
      redis.call('HSET', key, name, string.sub(stored, 1, at - 1) .. cleared .. string.sub(stored, at + 1))
    end
  end
end

-- Adds chunks to the record. `chunks` has the name and then the bitmap of each.
local function add_finished(chunks)
  if #chunks == 0 then return end
  ignore_memory_limit() -- The record has a fixed limit.
  local half, names, fields, bytes = redis.call('HGET', USAGE, 'finished_half') == '1' and 1 or 0, {}, {}, 0
  local key = 'fog:finished:' .. half
  for i = 1, #chunks, 2 do names[#names + 1] = chunks[i] end
  local stored = redis.pcall('HMGET', key, unpack(names))
  if stored.err then redis.call('UNLINK', key) end -- The key is corrupt.
  for i, name in ipairs(names) do
    fields[2 * i - 1], fields[2 * i] = name, union(stored[i], chunks[2 * i])
    if not stored[i] then bytes = bytes + #name + CHUNK_BYTES end
  end
  redis.call('HSET', key, unpack(fields))
  if bytes == 0 then return end
  redis.call('PEXPIRE', key, KEEP_MS)
  local size, limit = checked('HINCRBY', USAGE, 'finished_bytes', bytes), measure().limit
  if size >= SHARE / 2 * limit and is_attainable(limit) then
    redis.call('UNLINK', 'fog:finished:' .. (1 - half))
    redis.call('HSET', USAGE, 'finished_half', 1 - half, 'finished_bytes', 0)
  end
end
