-- Extends the lease on a permit. Returns 0 if the permit is lost.

--- @include limits/_permit

if not is_held and is_full() then return 0 end
checked('ZADD', permits, now + lease, holder)
save()
return 1
