-- Appends an encoded `Batch` that the broker has confirmed, even to full mailboxes, or keeps it if it is early.

--- @include actors/_batches
--- @args service, batch, is_ordered:boolean

local rejected = rejection('actor_messages')
if rejected then return rejected end
local sender, number, after, items = unpack(cjson.decode(batch))
if after <= last_of(sender) then
  if is_ordered then skip_through(sender, number - 1) end
  append(sender, number, items)
elseif call('ZADD', P .. 'early:' .. sender, number, batch) == 1 then
  added = added + #batch
end
if not is_ordered then append_early(service, sender) end
charge_keys()
finish()
