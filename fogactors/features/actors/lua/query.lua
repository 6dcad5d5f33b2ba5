-- Returns an actor's record, or an empty string if it has none. If `watch_ms` is set, the script also enables change
-- notifications for the record for that many milliseconds.

--- @import fogactors.features.actors.store: MAYBE_LOST, PREFIX
--- @import fogactors.store.damage: ALL_CLASSES, CLASSES
--- @args address, watch_ms:number

local name, service, key = string.match(address, '^(([^/]*)/[^/]*)/(.*)$')
for _, watched in ipairs(watch_ms and {service, address} or {}) do
  redis.pcall('SET', PREFIX .. 'watched:' .. watched, '', 'PX', watch_ms) -- This fails if the store is full.
end
local function is_listed(member) return redis.call('SISMEMBER', CLASSES, member) == 1 end
local record = redis.call('HGET', PREFIX .. 'state:' .. name, key)
return record or (is_listed(name) or is_listed(ALL_CLASSES)) and MAYBE_LOST or ''
