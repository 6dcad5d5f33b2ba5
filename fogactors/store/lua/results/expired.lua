-- Returns the positions of the finished tasks that have no result. `chunks` has one chunk for each key.

--- @include results/_finished
--- @keys result_keys:list
--- @args chunks:list

local expired = {}
for i, key in ipairs(result_keys) do
  if has_finished(chunks[2 * i - 1], chunks[2 * i]) and redis.call('PTTL', key) == -2 then expired[#expired + 1] = i end
end
return expired
