-- Functions for the window that limits the flow steps in a queue. See `fogactors.features.flows.windows`.

--- @import fogactors.features.flows.windows: KEEP_MS, PROBE_BACKOFF, PROBE_PLATEAU

-- Reads the window of a queue. Corrupt keys are deleted, because they would affect every flow.
local function read_window(queue, now)
  local key, waiting = 'fog:window:state:' .. queue, 'fog:window:waiting:' .. queue
  local state = redis.pcall('HMGET', key, 'sent', 'received', 'probe_at', 'position')
  if state.err then redis.call('UNLINK', key) end
  if not tonumber(redis.pcall('ZCARD', waiting)) then redis.call('UNLINK', waiting) end
  local sent = tonumber(state[1]) or now * 1000 -- This exceeds the numbers of steps that predate a data loss.
  return {
    key = key, waiting = waiting, sent = sent, received = tonumber(state[2]) or sent,
    probe_at = tonumber(state[3]) or now, position = tonumber(state[4]) or 0,
  }
end

local function save_window(it)
  redis.call('HSET', it.key, 'sent', it.sent, 'received', it.received, 'probe_at', it.probe_at, 'position', it.position)
  redis.call('PEXPIRE', it.key, KEEP_MS)
  redis.call('PEXPIRE', it.waiting, KEEP_MS)
end

local function free_slots(window, size) return size - (window.sent - window.received) end

local function postpone_probe(window, size, now, interval)
  local excess = math.max(0, 0 - free_slots(window, size))
  local exponent = math.min(100, math.min(excess, PROBE_PLATEAU) + math.max(0, excess - size))
  window.probe_at = now + math.floor(interval * PROBE_BACKOFF ^ exponent)
end

-- Returns the number of steps that a flow may publish now. If the flow has just been removed from the waiting list,
-- `turn` is the number of steps that it was granted.
local function allowance(window, size, id, turn, now, interval)
  local others = redis.call('ZCARD', window.waiting) - (redis.call('ZSCORE', window.waiting, id) and 1 or 0)
  -- Executors may grant the same slots concurrently. A turn always allows one step, so that the flow never loses it.
  local count = turn and math.max(1, math.min(turn, free_slots(window, size)))
    or others == 0 and free_slots(window, size) or 0
  if count <= 0 and now < window.probe_at then return 0 end
  postpone_probe(window, size, now, interval)
  return math.max(1, count)
end

-- Adds a flow to the waiting list, and returns the time at which it should retry if it has not had a turn.
local function wait_for_turn(window, id, now, interval)
  window.position = window.position + 1
  redis.call('ZADD', window.waiting, 'NX', window.position, id)
  -- Flows at the back of a long list poll less often, which limits the load on the reaper.
  return math.max(window.probe_at, now + interval * math.floor(redis.call('ZRANK', window.waiting, id) / 10))
end
