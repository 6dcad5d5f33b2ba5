-- Frees the slots in a queue's window up to a sequence number. Returns the steps per turn, followed by the IDs of up to
-- `limit` flows that may now publish.

--- @include budget/_core
--- @include flows/_windows
--- @args queue, sequence:number, size:number, lease_ms:number, limit:number

ignore_memory_limit()
local now = now_ms()
local window, turns = read_window(queue, now), {0}
if sequence > window.received and sequence <= window.sent then -- A higher number was sent before a restore.
  window.received = sequence
  postpone_probe(window, size, now, lease_ms)
  save_window(window)
end
local free = free_slots(window, size)
if free <= 0 then return turns end
local waiting = redis.call('ZPOPMIN', window.waiting, math.min(free, limit))
for i = 1, #waiting, 2 do
  redis.call('ZADD', 'fog:flow:due', 'XX', 'LT', now + lease_ms, waiting[i]) -- The caller may crash.
  turns[1], turns[#turns + 1] = math.floor(free / #turns), waiting[i]
end
return turns
