-- Removes the cluster members that have no heartbeat. Returns those members, or nil if the lease is lost. The start of
-- the watch is stored here, so that it is lost together with the heartbeats.

--- @keys members, lease, fence, watch
--- @args owner, token, min_watch_ms:number

if redis.call('GET', lease) ~= owner or redis.call('GET', fence) ~= token then return false end
local time = redis.call('TIME')
local now = tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
local watcher, since = string.match(redis.call('GET', watch) or '', '^(%d+) (%d+)$')
if watcher ~= token then
  since = now
  redis.pcall('SET', watch, string.format('%s %.0f', token, now)) -- If the store is full, the watch starts later.
end
local dead = {}
if now - tonumber(since) < min_watch_ms then return dead end
for _, node in ipairs(redis.call('SMEMBERS', members)) do
  if redis.call('EXISTS', 'rabbitmq:node:' .. node .. ':heartbeat') == 0 then
    dead[#dead + 1] = node
    redis.call('SREM', members, node)
  end
end
return dead
