-- The limit for data that is not counted in the budget.

--- @include budget/_memory
--- @import fogactors.store.budget: ASSUMED_LIMIT, RESERVE

-- Returns the number of bytes that may be added to data that has this size, and a fixed share of the memory limit.
local function rest_of_share(share, bytes)
  local used, limit = server_memory()
  if not used then used, limit = 0, ASSUMED_LIMIT end
  return math.min(share * limit - bytes, (1 - RESERVE) * limit - used)
end
