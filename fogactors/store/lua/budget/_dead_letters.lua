-- An estimate of the memory that the dead-letter index uses.

local function count_dead_letters()
  local entries, updates = redis.pcall('HLEN', 'fog:dlq:letters'), redis.pcall('HLEN', 'fog:dlq:fates')
  return 900 * (tonumber(entries) or 0) + 300 * (tonumber(updates) or 0)
end
