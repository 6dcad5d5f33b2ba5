-- Writes a schedule, or deletes it if `new_revision` is empty. Returns 0 if another client has changed the schedule.
-- The new revision is also accepted, because the script is retried if its reply is lost.

--- @include budget/_core
--- @import fogactors.store.budget: KEY_BYTES
--- @keys state, wake_times, ids, failing
--- @args id, old_revision, new_revision, body, wake, is_failing:boolean, notifies:boolean

local known = redis.call('HGET', state, 'revision') or ''
if known ~= old_revision and known ~= new_revision then return 0 end
local size = body ~= '' and #body + 4 * KEY_BYTES or 0
local rejected = known == '' and size > 0 and rejection('schedules')
if rejected then return rejected end
ignore_memory_limit() -- Existing schedules keep running while the store is full.
set_size('schedules', state, size)
if new_revision == '' then
  redis.call('DEL', state)
  checked('ZREM', wake_times, id)
  redis.call('ZREM', ids, id)
else
  redis.call('HSET', state, 'revision', new_revision, 'body', body, 'claim', '')
  checked('ZADD', wake_times, wake, id)
  redis.call('ZADD', ids, 0, id)
end
if is_failing then redis.call('ZADD', failing, 0, id) else redis.call('ZREM', failing, id) end
if notifies then redis.pcall('PUBLISH', wake_times, '{}') end -- A failed hint must not fail the write.
return 1
