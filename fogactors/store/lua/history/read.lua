-- Returns the position of the oldest chunk, and a page of the chunks that follow a position.

--- @include history/_log
--- @import fogactors.store.history: CHUNK_BYTES, OVERHEAD_BYTES
--- @args position

local found, total, after = {}, 0, position .. '-0'
while total < CHUNK_BYTES do
  local entry = redis.call('XRANGE', log, '(' .. after, '+', 'COUNT', 1)[1]
  if not entry then break end
  after, total = entry[1], total + #entry[2][2] + OVERHEAD_BYTES
  found[#found + 1] = {string.match(after, '^%d+'), entry[2][2]}
end
return {string.match(redis.call('LINDEX', sizes, 0) or '', '^%d*'), found}
