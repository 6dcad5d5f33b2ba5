-- Functions that read the server's memory usage.

-- Returns the server's used memory and its limit, or nothing if the server denies INFO.
local function server_memory()
  local info = redis.pcall('INFO', 'memory')
  if type(info) ~= 'string' then return end
  local function field(name)
    local _, last = string.find(info, '\n' .. name .. ':', 1, true)
    return last and tonumber(string.match(info, '^%d+', last + 1)) or 0
  end
  local limit = field('maxmemory')
  if limit == 0 then limit = math.floor(field('total_system_memory') / 2) end
  if limit > 0 then return field('used_memory') - field('mem_not_counted_for_evict'), limit end
end

-- No eviction can satisfy a limit that is too low for an empty server, so such a limit must not destroy any data.
local function is_attainable(limit) return limit >= 2^20 end
