-- Returns the fields of `StoredItems`.

--- @import fogactors.features.streams.store: BATCH_BYTES, BATCH_ITEMS
--- @keys stream, result_key
--- @args run, position:number

local function number(text) return tonumber(string.match(text or '', '^%d+$') or 0) end

local head = redis.call('HMGET', stream, 'run', 'generation', 'count', 'state')
local count, fields, items, bytes = number(head[3]), {}, {}, 0
if head[1] ~= run then position = 0 end
for i = position + 1, math.min(count, position + BATCH_ITEMS) do fields[#fields + 1] = i end
for _, item in ipairs(#fields > 0 and redis.call('HMGET', stream, unpack(fields)) or {}) do
  if not item or bytes >= BATCH_BYTES then break end
  items[#items + 1], bytes = item, bytes + #item
end
return {head[1] or '', number(head[2]), count, head[4] or '', redis.call('PTTL', result_key) == -2 and 0 or 1, items}
