-- Functions for data that is kept until its task cannot arrive. See `fogactors.store.pending`.

--- @include budget/_core
--- @import fogactors.store.pending: FOREVER_S

-- Returns whether a time to live includes a review time, instead of being a limit that the user has set.
local function is_pending(ttl) return ttl > FOREVER_S * 500 end

-- Returns whether the horizon has passed the review time of a key.
local function is_abandoned(key, horizon_ms)
  local ttl = redis.call('PTTL', key)
  return is_pending(ttl) and now_ms() + ttl - FOREVER_S * 1000 < horizon_ms
end

-- Returns whether the dead-letter index lists a task, which may therefore be replayed.
local function has_dead_letter(id) return type(redis.pcall('HGET', 'fog:dlq:letters', id)) == 'string' end
