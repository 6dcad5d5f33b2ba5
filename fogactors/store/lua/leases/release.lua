-- Deletes a lease, unless it has another owner.

--- @keys lease, fence
--- @args owner, token

if redis.call('GET', lease) == owner and redis.call('GET', fence) == token then
  return redis.call('DEL', lease)
end
return 0
