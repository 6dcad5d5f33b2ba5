-- Returns the next cursor, which is '0' at the end, and about `count` cancellations that have not expired. ZSCAN misses
-- no member, whereas reading by rank would skip one for each concurrent deletion.

--- @keys cancelled
--- @args cursor, count

if redis.call('TYPE', cancelled).ok ~= 'zset' then return {'0', {}} end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local found, live = redis.call('ZSCAN', cancelled, cursor, 'COUNT', count), {}
for i = 1, #found[2], 2 do
  if tonumber(found[2][i + 1]) > now then live[#live + 1] = found[2][i] end
end
return {found[1], live}
