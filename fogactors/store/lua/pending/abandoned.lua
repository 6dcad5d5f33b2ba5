-- Returns the keys whose review time is before the horizon.

--- @include pending/_review
--- @keys candidates:list
--- @args horizon_ms:number

local abandoned = {}
for _, key in ipairs(candidates) do
  if is_abandoned(key, horizon_ms) then abandoned[#abandoned + 1] = key end
end
return abandoned
