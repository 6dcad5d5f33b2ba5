-- Functions that set the lifetime of a failed flow, which can be resumed.

--- @include flows/_advancing
--- @import fogactors.store.pending: FOREVER_S

local function expire_in(flow, ttl)
  for _, key in ipairs(keys_of_flow(flow)) do redis.call('PEXPIRE', key, ttl) end
end

local function rest_of(flow) return math.max(1, number_at(flow, 'expires') - now_ms()) end

-- Returns the IDs of the halted steps whose failures have created dead letters.
local function failed_steps(flow, id)
  local ids = {}
  for i = 1, number_at(flow, 'halted') do
    local number = number_at(flow, 'halted:' .. i)
    local result = redis.call('HGET', flow, 'result:' .. number) or ''
    local state = state_of(result)
    if state ~= 'cancelled' and state ~= 'succeeded' and not string.find(result, '"code":"discarded"', 1, true) then
      ids[#ids + 1] = id .. '.' .. number
    end
  end
  return ids
end

-- Keeps a flow until it is resumed or released. Like saved steps, it counts as live data.
local function protect(flow)
  local ttl, bytes = rest_of(flow) + FOREVER_S * 1000, size_of(flow)
  charge('steps', bytes, ttl)
  redis.call('HSET', flow, 'protected', bytes)
  expire_in(flow, ttl)
end

local function make_evictable(flow)
  -- Index only the growth. A late result does not change the expiry time, so the earlier index entries stay valid.
  local ttl, bytes, indexed = rest_of(flow), size_of(flow), number_at(flow, 'indexed')
  redis.call('HSET', flow, 'indexed', math.max(bytes, indexed))
  index_results(keys_of_flow(flow), math.max(0, bytes - indexed), ttl)
  expire_in(flow, ttl)
end
