-- Deletes the replies that a sender has `received`, and returns the bodies of the remaining ones.

--- @args key, received:list

if #received > 0 then redis.call('HDEL', key, unpack(received)) end
local words, bodies = redis.call('HGETALL', key), {}
for i = 2, #words, 2 do bodies[i / 2] = words[i] end
table.sort(bodies)
return bodies
