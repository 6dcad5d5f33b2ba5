-- Returns the IDs of the tasks that have steps but cannot arrive. The steps of a dead letter are renewed instead, so
-- that they outlast its replay. So are the steps of versions 0.3 and 0.4, which have a fixed expiry time.

--- @include pending/_review
--- @include steps/_renewing
--- @import fogactors.features.steps.store: PREFIX
--- @import fogactors.store.pending: PENDING_TTL_S
--- @keys steps_keys:list
--- @args horizon_ms:number

local abandoned = {}
for _, steps in ipairs(steps_keys) do
  local id = string.sub(steps, #PREFIX + 1)
  if has_dead_letter(id) or not is_pending(redis.call('PTTL', steps)) then
    renew_steps(steps, PENDING_TTL_S * 1000)
  elseif is_abandoned(steps, horizon_ms) then
    abandoned[#abandoned + 1] = id
  end
end
return abandoned
