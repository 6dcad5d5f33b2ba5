-- Returns the items of a `list` parameter. `positions` holds the index of its first and its last item in `values`.
local function slice(values, positions)
  local list, first, last = {}, string.match(positions, '^(%d+) (%d+)$')
  local offset = first - 1
  for i = 1, last - offset do list[i] = values[offset + i] end
  return list
end
