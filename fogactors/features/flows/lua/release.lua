-- Lets a protected flow expire, unless a step still has a dead letter. If `horizon_ms` is given, the flow must also be
-- older than that, which proves that its dead letters have been indexed.

--- @include flows/_flow
--- @include flows/_failed
--- @include pending/_review
--- @args horizon_ms:number

if redis.pcall('HEXISTS', flow, 'protected') ~= 1 then return end
if horizon_ms and not is_abandoned(flow, horizon_ms) then return end
for _, step in ipairs(failed_steps(flow, id)) do
  if has_dead_letter(step) then return end
end
unprotect(flow)
make_evictable(flow)
