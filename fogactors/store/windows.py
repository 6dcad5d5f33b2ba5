"""Windows, which limit the number of flow steps in a queue so that other tasks can still be submitted.

All flows share the window of a queue. It works like the sliding window of TCP (RFC 9293). Each published step has a
*sequence number*, and executors report the highest number that they have received. Queues are FIFO, so all steps with
lower numbers have left the queue too. The steps between the last received number and the last sent number occupy the
window. Consequently:

- A step does not use the window while it runs, or while it waits for a delay, a limit or another task.
- Nothing is released per step, so a crash, a cancellation or a lost message cannot leak capacity. The next report makes
  up for any missing reports.
- If no report follows, as after a purge, a single step is published as a *probe*. Each probe that is still in the
  queue lengthens the interval to the next one, so probes cannot fill a slow queue or one that has no consumer.

Flows that find the window full join a waiting list, and take turns.

| Key | Type | Content |
|---|---|---|
| `fog:window:state:<queue>` | hash | The sequence numbers `sent` and `received`, `probe_at`, and the last `position` |
| `fog:window:waiting:<queue>` | sorted set | The waiting flows, scored by their position |
| `fog:window:delayed:<queue>` | sorted set | The steps in delay queues, scored by the time at which they return |

Times are in milliseconds. Only executors may read the sorted sets, because they reveal the IDs of flows.
"""

from __future__ import annotations

from typing import Final

KEEP_MS: Final = 30 * 86_400_000
"""The time to live of an unused window."""
PROBE_BACKOFF: Final = 1.1
"""The factor by which each step in excess of the window multiplies the probe interval."""
PROBE_PLATEAU: Final = 35
"""The number of probes after which the interval stays at about 5 minutes, which limits the pause after a purge.

The interval grows again once the probes have filled a second window, which takes about a week.
"""

WINDOWS: Final = f"""
-- Reads the window of a queue. Corrupt keys are deleted, because they would affect every flow.
local function read_window(queue, now)
  local key, waiting = 'fog:window:state:' .. queue, 'fog:window:waiting:' .. queue
  local state = redis.pcall('HMGET', key, 'sent', 'received', 'probe_at', 'position')
  if state.err then redis.call('UNLINK', key) end
  if not tonumber(redis.pcall('ZCARD', waiting)) then redis.call('UNLINK', waiting) end
  local sent = tonumber(state[1]) or now * 1000 -- This exceeds the numbers of steps that predate a data loss.
  return {{
    key = key, waiting = waiting, sent = sent, received = tonumber(state[2]) or sent,
    probe_at = tonumber(state[3]) or now, position = tonumber(state[4]) or 0,
  }}
end

local function save_window(it)
  redis.call('HSET', it.key, 'sent', it.sent, 'received', it.received, 'probe_at', it.probe_at, 'position', it.position)
  redis.call('PEXPIRE', it.key, {KEEP_MS})
  redis.call('PEXPIRE', it.waiting, {KEEP_MS})
end

local function free_slots(window, size) return size - (window.sent - window.received) end

local function postpone_probe(window, size, now, interval)
  local excess = math.max(0, 0 - free_slots(window, size))
  local exponent = math.min(100, math.min(excess, {PROBE_PLATEAU}) + math.max(0, excess - size))
  window.probe_at = now + math.floor(interval * {PROBE_BACKOFF} ^ exponent)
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
"""
"""Lua code for the scripts that publish and defer flow steps."""
