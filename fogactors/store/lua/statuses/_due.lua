-- The lookup of a delayed task's due time. See `fogactors.store.statuses`.

--- @import fogactors.store.statuses: DELAYED

local YEAR_3000_MS = 32503680000000

-- Returns the time at which a task is due, in milliseconds, or false if it is unknown or corrupt.
local function due_time(id)
  local score = redis.pcall('ZSCORE', DELAYED, id)
  local due = type(score) == 'string' and tonumber(score) or 0
  return due > 0 and due < YEAR_3000_MS and due
end
