-- Renews the tickets of waiting tasks. `ttls` has the time to live of each entry. Returns the entries that have no
-- ticket.

--- @include limits/_list
--- @args limit_name, entries:list, ttls:list

select_limit(limit_name)
keep_list(limit_name)
local missing = {}
for i, entry in ipairs(entries) do
  if checked('ZSCORE', tickets, entry) then
    checked('ZADD', tickets, now + ttls[i], entry)
    checked('ZADD', waiting, 0, entry)
  else
    missing[#missing + 1] = entry
  end
end
redis.call('PEXPIRE', waiting, KEEP_LIST * 1000)
return missing
