-- Functions that load and store the records of the fair queues, and detect corrupt ones.

--- @include damage/_checked
--- @include limits/_read
--- @import fogactors.features.limits.store: BACKUPS, BODIES, CLAIMS, IDLE, KEY_STATES, LIMITS, LISTS, OWNERS, SIZES
--- @import fogactors.features.limits.store: STARTS, SWEEPS, TASKS, USAGE

local STEP = 1e-6 -- The difference between the scores of keys that were served one after the other.
local horizon = now + 1000 * STEP -- A score up to this time counts as due.

local function corrupt(key) error({corrupt_key = key}) end

local function call(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= 'table' or not reply.err then return reply end
  if string.find(reply.err, 'WRONGTYPE', 1, true) or string.find(reply.err, 'not an integer', 1, true) then
    error({corrupt_key = key, is_shared = not string.find(key, ' ', 1, true)}) -- Otherwise, it belongs to a limit.
  end
  error({rejection = reply})
end

-- Runs the body of a script. If that fails halfway, and `guarded` cannot attribute the failure to a limit, any of the
-- store keys may be inconsistent. All of them are then deleted, so that workers restore the tasks from the backups.
local function run(body)
  redis.call('UNLINK', USAGE .. ':none') -- A script that starts with a deletion can write to a full store.
  local is_done, result = pcall(body)
  if is_done then return result end
  if type(result) == 'table' and result.rejection then return result.rejection end
  local key = type(result) == 'table' and result.corrupt_key or TASKS
  for _, name in ipairs(redis.pcall('HKEYS', LIMITS)) do redis.call('UNLINK', STARTS .. name) end
  redis.call('UNLINK', key, TASKS, BODIES, LISTS, KEY_STATES, SIZES, IDLE, CLAIMS, LIMITS, OWNERS, USAGE)
  redis.call('UNLINK', BACKUPS, SWEEPS)
  set_aside(key, 'the fair queues, which workers restore from their backups')
  return {err = 'ERR the fair queues were corrupt: ' .. (type(result) == 'string' and result or key)}
end

local function escape(character) return string.format('\\u%04x', string.byte(character)) end

-- `cjson.encode` would round times to 14 digits.
local function encode(value)
  if type(value) == 'number' then return string.format('%.17g', value) end
  if type(value) == 'boolean' then return tostring(value) end
  if type(value) == 'string' then return '"' .. string.gsub(value, '[%c"\\]', escape) .. '"' end
  local fields = {}
  for name, field in pairs(value) do fields[#fields + 1] = encode(name) .. ':' .. encode(field) end
  table.sort(fields)
  return '{' .. table.concat(fields, ',') .. '}'
end

local texts = {} -- The stored text of each record that was loaded.

-- Returns the record in a hash, or nil. The record is corrupt unless it has the field `required`.
local function load(hash, name, required)
  local text = call('HGET', hash, name)
  if not text then return nil end
  local is_json, record = pcall(cjson.decode, text)
  if not is_json or type(record) ~= 'table' or not record[required] then
    call('HDEL', hash, name) -- It may be impossible to tell which limit the record belongs to.
    if hash == TASKS then call('HDEL', BODIES, name) end
    corrupt(hash)
  end
  texts[record] = text
  return record
end

local function store(hash, name, record)
  local text = encode(record)
  if text ~= texts[record] then call('HSET', hash, name, text) end
  texts[record] = text
end
