-- Appends an encoded `Batch` that the broker has confirmed, even to full mailboxes, or keeps it if it is early.

--- @include actors/_batches
--- @args service, batch

local rejected = rejection('actor_messages')
if rejected then return rejected end
local sender, number, after, items = unpack(cjson.decode(batch))
if after <= last_of(sender) then
  append(sender, number, items)
elseif call('ZADD', P .. 'early:' .. sender, number, batch) == 1 then
  added = added + #batch
end
append_early(service, sender)
charge_keys()
finish()
