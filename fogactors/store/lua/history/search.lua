-- Searches a part of the history. Returns the last position that was searched, and the chunks that contain a text.

--- @include history/_log
--- @import fogactors.store.history: CHUNK_BYTES, OVERHEAD_BYTES
--- @args position, text

local found, total, after = {}, 0, position .. '-0'
while total < 4 * CHUNK_BYTES do
  local entry = redis.call('XRANGE', log, '(' .. after, '+', 'COUNT', 1)[1]
  if not entry then break end
  after, total = entry[1], total + #entry[2][2] + OVERHEAD_BYTES
  if string.find(entry[2][2], text, 1, true) then found[#found + 1] = entry[2][2] end
end
return {string.match(after, '^%d+'), found}
