-- Stores the items of a run. Returns the number of items that the stream has, or a `Rejection`.

--- @include streams/_closing
--- @import fogactors.features.streams.store: OPEN_TTL_S, RESERVED_BYTES, STREAM_SHARE
--- @keys stream, result_key
--- @args run, generation:number, created, start:number, items:list, size:number, may_claim:boolean, completion
--- @args result_ttl_ms:number, notification

local function has_result()
  local is_readable, result = pcall(cjson.decode, redis.pcall('GET', result_key))
  if not is_readable or type(result) ~= 'table' or result.code == 'duplicate' then return false end
  return (tonumber(result.generation) or 0) >= generation
end

local head = checked('HMGET', stream, 'run', 'generation', 'created', 'count', 'state', '')
local is_owner, count, state, reserved = head[1] == run, integer(head[4]) or 0, head[5] or '', integer(head[6]) or 0
local is_complete = state == 'succeeded' or state == 'skipped'
if is_owner then
  if state ~= '' then return is_complete and count or 'finished' end
else
  if (integer(head[2]) or 0) > generation or has_result() then return 'finished' end
  -- The result of the run that completed the stream may still be recorded, so its items must stay.
  if is_complete and integer(head[2]) == generation and head[3] == created then return state end
  if head[1] and not may_claim then return 'superseded' end
  count = 0
end
if start > count then return count end

if not is_owner or size > reserved then
  if size > STREAM_SHARE * measure().limit then return 'too large' end
  -- As with steps, only new streams are rejected at their share, because a stream is freed by finishing.
  local rejected = budget.is_full and out_of_memory() or (not head[1] and rejection('steps'))
  if rejected then return rejected end
  local wanted = math.ceil(1.25 * size) + RESERVED_BYTES
  recharge('steps', reserved, redis.call('PTTL', stream), wanted, OPEN_TTL_S * 1000)
  reserved = wanted
  if not is_owner then redis.call('UNLINK', stream) end
  redis.call('HSET', stream, 'run', run, 'generation', generation, 'created', created, 'state', '', '', reserved)
  redis.call('PEXPIRE', stream, OPEN_TTL_S * 1000)
end

count = math.max(count, start + #items)
local fields = {'count', count}
for i, item in ipairs(items) do fields[2 * i + 1], fields[2 * i + 2] = start + i, item end
redis.call('HSET', stream, unpack(fields))
if completion ~= '' then close_stream(stream, completion, reserved, result_ttl_ms) end
redis.call('PUBLISH', string.match(notification, '^(%S+) (.*)'))
return count
