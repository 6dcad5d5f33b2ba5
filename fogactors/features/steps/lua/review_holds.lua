-- Returns the abandoned holders that have no pending steps. A worker may crash between expiring the steps of a finished
-- task and releasing its holds.

--- @include pending/_review
--- @import fogactors.features.steps.store: PREFIX
--- @import fogactors.store.holds: HOLDER_PREFIX
--- @keys held_lists:list
--- @args horizon_ms:number

local holders = {}
for _, held_list in ipairs(held_lists) do
  local id = string.sub(held_list, #HOLDER_PREFIX + 1)
  local has_steps = is_pending(redis.call('PTTL', PREFIX .. id))
  if not has_steps and is_abandoned(held_list, horizon_ms) then holders[#holders + 1] = id end
end
return holders
