-- Functions for reading entries that other processes wrote, and that may therefore be corrupt.

--- @import fogactors.store.damage: MAX_DETAIL, MAX_REPORTS, REPORTS

-- Returns the integer in a stored value, or nil. The limit leaves room for arithmetic without a loss of precision.
local function integer(text)
  local number = type(text) == 'string' and string.find(text, '^%-?%d+$') and tonumber(text)
  return number and number < 2^52 and number > -2^52 and number or nil
end

-- Reports an entry that the caller has removed from a key. A role that may not report damage skips the report.
local function set_aside(key, entry)
  local count = redis.pcall('HLEN', REPORTS)
  if type(count) ~= 'number' or count >= MAX_REPORTS then return end
  local report = redis.call('TIME')[1] .. ' removed ' .. string.sub(entry, 1, MAX_DETAIL)
  redis.pcall('HSET', REPORTS, string.sub(key, 1, MAX_DETAIL), report)
end

-- Runs a command on a key. If the key has the wrong type, or its counter is not an integer, sets that aside first.
local function checked(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= 'table' or not reply.err then return reply end
  if string.find(reply.err, 'WRONGTYPE', 1, true) then
    if redis.pcall('UNLINK', key) == 1 or redis.pcall('DEL', key) == 1 then
      set_aside(key, 'a value of the wrong type')
    end
  elseif command == 'HINCRBY' and not integer(redis.call('HGET', key, (...)) or '0') then
    redis.call('HDEL', key, (...))
    set_aside(key, 'the counter ' .. (...))
  end
  return redis.call(command, key, ...)
end
